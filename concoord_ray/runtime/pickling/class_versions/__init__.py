"""Determine whether two processes have the same class.

A user's class is sent with its bytecode (``sent_by_value``) and a version (``code_versions``, from ``code_digests``).
``code_fingerprints`` and ``mutated_variables`` tell whether its author has changed it.
``schema_evolution`` converts values between two versions.
"""
