"""The executor: the child process of a replica that runs the state machine, and with it all user code."""
