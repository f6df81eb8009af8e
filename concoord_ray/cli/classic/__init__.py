"""ConCoord's tools: its commands, and proxies that reach an ensemble by address, without Ray.

``concoord replica`` (``foreground_member``) runs in a ``terminal``, and serves tickets at a known address
(``join_ticket``). A ``proxy``, which ``concoord object`` has written (``proxy_writer``), resolves such an address
(``addresses``), fetches a ticket, and then calls the ensemble like any client (``proxy_session``). The ensemble itself
lists the terminals' addresses (``endpoints``), and a ``nameserver`` publishes them by DNS.
"""
