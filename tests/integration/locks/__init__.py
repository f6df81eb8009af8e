"""Locks, permits and deliveries behave as those of ``threading`` do, and come back when their holder ends."""
