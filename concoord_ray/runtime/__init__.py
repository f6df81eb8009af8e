"""The things that a replicated method can use: its call, time, random numbers, wait queues, timers and decorators."""
