"""The parts of the replicated state: objects, their groups and their code, sessions and deadlines."""
