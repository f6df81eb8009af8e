"""The replicated state machine. It executes decided slots in order, and runs only in executor processes."""
