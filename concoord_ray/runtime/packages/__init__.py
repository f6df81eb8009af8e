"""Where code comes from: the user's files, a library, or Python itself.

``installed`` tells these apart, and ``pinned`` lists the packages that count as the user's although they are installed.
``file_hashes`` tells whether a library was updated, and ``class_names`` finds a class in its module.
"""
