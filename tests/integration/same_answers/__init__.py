"""Ordinary classes give the answers of the plain class, on every replica and in every replay."""
