"""Objects that call objects, on Ray: compared with actors, and while members die."""
