"""Replicated state as bytes: ``state`` writes it, and ``trial_pickling`` finds what cannot be kept."""
