"""Upgrade an object to another version of its class.

``deployment``, ``version_rules`` and ``older_callers`` decide whether it applies, and whether ``migrate`` runs.
An ``upgrade`` pickles a group's data, loads them with the new code (``groups.class_replacement``), runs ``migrate``
on that copy, and swaps it in (``data_swap``), unless the ``upgrade_checks`` refuse it. After a change of Python it
starts from the saved bytes. ``stored_classes`` adds the classes of values that the object has yet to receive.

An upgrade may end a quarantine, whose replay in turn upgrades the object. So the command's handler is in a layer above
both, ``lifecycle.upgrade_command``.
"""
