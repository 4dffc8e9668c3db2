"""Messages between processes: encoding, sockets, authentication.

In terms of the labs of MIT's 6.824, the sockets here take the place of `labrpc`, and `codec` takes
the place of `labgob`. The unreliable network of `labrpc` is `engine.testing.chaos.proxy`.

* `codec`: converts registered message classes to msgpack and back, with the type checks of `schema`
* `envelope`: the header in front of each message; `frames`: header and message together
* `endpoint`: overview of the handshake, and the classes `Listener` (server), `Dialer` (blocking
  client) and `ReconnectingDialer` (client in an event loop)
* `handshake`: the messages of the handshake; `connection`: its client side
* `monitored_socket` and `listening_socket`: the sockets underneath
* `addresses`: where a server may listen; `token_auth`: token file for loopback TCP
* `keyring`, `curve_server`, `curve_client`: key files and authentication for CURVE, which encrypts
  connections between hosts

Start with `endpoint`.
"""
