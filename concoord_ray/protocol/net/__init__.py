"""The transport: authenticated connections that carry frames, with a bound on every buffer.

- ``sockets``: listening sockets, the choice of their ports, and TCP options.
- ``handshake``: both sides prove that they know the ensemble's secret.
- ``tls``: encryption, where Ray's ``RAY_USE_TLS`` asks for it.
- ``frames``: how payloads are delimited in a stream of bytes.
- ``connection``: one connection that carries frames. Its ``Handler`` gets ``opened``, any number of ``received`` and
  one ``closed``.
- ``listener`` accepts connections, and ``dialer`` keeps one connection open by reconnecting.
- ``peers``: all connections of a process, by member.
- ``blocking_connection``: a connection for a thread that waits for each answer itself, without an event loop.
- ``loop_logs``: keeps the user's log handlers off the event loop of a client's connections.
- ``probe``: finds out, without the ensemble's secret, whether a member listens, and whether TLS settings match.

Delivery is not guaranteed: frames in flight when a connection ends may or may not arrive. Retries belong to the layers
above. After the handshake nothing in this package decodes or unpickles a payload.

A handshake fails with ConfigurationError on both sides if versions or ensembles differ, and with Unauthorized if the
secrets do. A listener logs its refusals at most once a second, with counts. A dialer stores either error in
``Dialer.refusal``, and waits ``dialer._REFUSED_RETRY_S`` before it dials again.
"""
