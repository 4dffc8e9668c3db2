"""Messages between processes: encoding, sockets, authentication.

* `codec`: registered message classes to msgpack and back, checked by the types in `schema`;
  `envelope`: the header in front of each message; `frames`: both together
* `endpoint`: overview of the handshake, and the classes `Listener` (server), `Dialer` (blocking
  client) and `ReconnectingDialer` (client of an event loop); `handshake` has its messages,
  `connection` the non-blocking client side, `monitored_socket` and `listening_socket` the sockets
* `addresses`: where a server may listen; `token_auth`: token file for loopback TCP
* connections between hosts are encrypted with CURVE keys: `keyring` reads key files, `curve_server`
  authenticates clients, `curve_client` authenticates to a server

Start with `endpoint`.
"""
