"""Cluster file for `engine chaos --server`: each node runs PySyncObj with a journal, behind a small
TCP server. Reads go through its log too."""

import json
import socket
import socketserver
import sys


def command(node):
    addresses = [f"{one.host}:{one.peer_port}" for one in node.cluster if one is not node]
    return [sys.executable, __file__, node.dir, node.host, node.port, node.peer_port, *addresses]


class Client:
    def __init__(self, node):
        self.stream = socket.create_connection((node.host, node.port)).makefile("rw")

    def call(self, *request):
        print(json.dumps(request), file=self.stream, flush=True)
        return json.loads(self.stream.readline())

    def get(self, key):
        return self.call(key)

    def put(self, key, value):
        self.call(key, value)


def serve(folder, host, port, peer_port, *peers):
    from pysyncobj import SyncObj, SyncObjConf, SyncObjConsumer, replicated_sync

    class Values(SyncObjConsumer):
        def __init__(self):
            super().__init__()
            self.values = {}

        @replicated_sync(timeout=5)
        def access(self, key, value=None):
            if value is not None:
                self.values[key] = value
            return self.values.get(key)

    class Handler(socketserver.StreamRequestHandler):
        def handle(self):
            for line in self.rfile:
                self.wfile.write(json.dumps(values.access(*json.loads(line))).encode() + b"\n")

    class Server(socketserver.ThreadingTCPServer):
        allow_reuse_address = True

        def handle_error(self, *_):
            """Print nothing about a failed request; the client sees that its connection was
            closed."""

    values = Values()
    files = {"journalFile": f"{folder}/journal", "fullDumpFile": f"{folder}/dump"}
    settings = SyncObjConf(connectionRetryTime=0.5, **files)
    SyncObj(f"{host}:{peer_port}", peers, settings, consumers=[values])
    Server((host, int(port)), Handler).serve_forever()


if __name__ == "__main__":
    serve(*sys.argv[1:])
