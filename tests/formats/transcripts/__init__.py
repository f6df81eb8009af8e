"""Transcripts: the answers that a release gave after loading its own backup, which every later release must repeat.

Each file in ``stories`` lists calls. ``write`` makes those of its first section, takes a backup, and plays each further
section on a fresh load of that backup. A golden ``.zip`` has the backup and the transcript of each story. To read one::

    unzip -p tests/formats/transcripts/1.0.0rc2-python313.zip map.txt

A transcript has its own calls, so a later edit of a story does not affect it. The calls use the names in ``player`` and
``app``, which must keep their meanings. Give new cases a new story.

In a story:

- ``ann> lock.acquire()`` is a call of the process ``ann``. ``ann.2`` is its second thread, and ``ann@job`` its Ray
  task. A line without a caller belongs to the process ``operator``. An unknown name is that of a replicated object.
- ``ann~>`` loses the reply, so that the call stays unacknowledged. ``ann!>`` may raise an error before the backup.
- ``watch("lock.locked()")`` adds an expression whose changes ``look``, ``at``, ``end`` and ``cancel`` report.
- ``kinds: Lock RLock`` in the first line makes one story for each of these, with the name in place of ``KIND``.

``write`` adds three sections to each story: only the clock moves; the callers end; the open calls are retried and
cancelled. At the end of every section, the clock stops just before and just after each remaining deadline.
"""
