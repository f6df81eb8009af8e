"""Scenes: small programs that one release has saved half-way, and that every later one must bring to their end.

``beginnings`` has the first half of each, and ``test_endings`` the second. A golden ``.zip`` has one snapshot for each
scene, which ``write`` has taken. The classes are in the snapshots, so give new cases a new scene.
An ending without a beginning serves the files of earlier releases: a story in ``transcripts`` has taken its place.
"""
