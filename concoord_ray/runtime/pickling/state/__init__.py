"""Replicated state as bytes: ``state`` pickles it, and ``probe_pickling`` finds the values that cannot be pickled."""
