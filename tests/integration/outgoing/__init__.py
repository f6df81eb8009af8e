"""Methods that call Ray, and refs in the state."""
