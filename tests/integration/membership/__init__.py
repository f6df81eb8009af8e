"""An ensemble starts, moves, changes its size and stops while it is in use."""
