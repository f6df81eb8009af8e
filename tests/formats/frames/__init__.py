"""Golden frames: how a release numbers the resume points and the saved values of generated async functions.

A snapshot stores a suspended function as its text, the number of its await, and a dict of numbered values. A later
release compiles that text again, so it must assign the same numbers for every shape of syntax. ``scenes`` resumes real
tasks in each construct, and these files cover the combinations that handwritten scenes cannot.

An archive has the functions' text, so it does not depend on the generator. To read one::

    unzip -p tests/formats/frames/1.0.0rc3.zip functions.py frames.json
"""
