"""Call user code: ``argument_decoding`` unpickles the arguments, for ``method_calls`` and ``constructors``.

``generator_results`` turns a generator that a method has returned into a result.
``proxy_calls`` implements the calls of ``concoord.proxy``.
``stored_reads`` decides whether the read of a class without the flag ``NEEDS_LOG`` needs the log.
"""
