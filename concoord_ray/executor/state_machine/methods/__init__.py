"""Call user code: ``argument_decoding`` unpickles the arguments, for ``method_calls`` and ``constructors``."""
