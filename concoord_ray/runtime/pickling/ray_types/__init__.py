"""Ray's refs, actor handles, remote functions and task errors as values, also in a process without Ray."""
