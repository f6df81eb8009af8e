"""Fire the timers and alarms of ``core.deadlines`` (``timers``), and detect objects that poll (``polling``)."""
