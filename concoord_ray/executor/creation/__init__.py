"""Compare the arguments of ``get_if_exists`` with those that created the object. Callers and replicas both do that.

``constructor_arguments`` describes arguments as texts, and ``object_settings`` says which of them must not differ.
"""
