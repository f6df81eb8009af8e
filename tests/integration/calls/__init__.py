"""A call on a replicated object means what a call on a Ray actor does: its order, its arguments, its errors."""
