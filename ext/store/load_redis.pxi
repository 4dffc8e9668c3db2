# Commands and replies of Redis for the load generator, included by load.pyx.


@cython.final
cdef class RedisCommands:
    cdef bytes write_end
    cdef int connections, write_replies
    cdef Queue *waiting
    cdef Buffer *unsent
    cdef Clients clients
    cdef readonly bytes refusal

    def __cinit__(self, bytes value not None, int connections, bytes after_write=b""):
        if connections < 1:
            raise ValueError("a load needs a connection")
        self.write_end = b"$%d\r\n%b\r\n%b" % (len(value), value, after_write)
        self.write_replies = 2 if after_write else 1
        self.waiting = <Queue *> PyMem_Calloc(connections, sizeof(Queue))
        self.unsent = <Buffer *> PyMem_Calloc(connections, sizeof(Buffer))
        if not self.waiting or not self.unsent:
            raise MemoryError
        self.connections = connections

    def __dealloc__(self):
        for connection in range(self.connections):
            PyMem_Free(self.unsent[connection].at)
        PyMem_Free(self.unsent)
        PyMem_Free(self.waiting)

    def pack(self, Clients clients not None, list due not None):
        cdef int size = len(clients.name), number, connection
        cdef bytes read = b"*2\r\n$3\r\nGET\r\n$%d\r\n" % size, head
        cdef bytes write = b"*3\r\n$3\r\nSET\r\n$%d\r\n" % size
        cdef list packed = []
        cdef Client *client
        cdef Buffer *unsent
        if clients is not self.clients:
            for connection in range(self.connections):
                if self.waiting[connection].length:
                    raise ValueError("other clients still wait for replies")
            self.clients = clients
        for number in due:
            client, connection = clients._client(number), number % self.connections
            head, unsent = read if client.mode == READ else write, self.unsent + connection
            put(unsent, _bytes(head), len(head))
            put(unsent, clients._key(client), size)
            put(unsent, <const char *> b"\r\n", 2)
            if client.mode == WRITE:
                put(unsent, _bytes(self.write_end), len(self.write_end))
            client.replies = self.write_replies if client.mode == WRITE else 1
            _push(self.waiting + connection, clients.clients, number)
        for number in due:
            unsent = self.unsent + number % self.connections
            if unsent.end:
                packed.append((number % self.connections, unsent.at[: unsent.end]))
                take(unsent, unsent.end)
        return packed

    def accept(self, Py_ssize_t connection, list done not None, data):
        cdef const uint8_t *start = data
        cdef const uint8_t *end = start + len(data)
        cdef const uint8_t *at = start
        cdef const uint8_t *after
        cdef const uint8_t *digit
        cdef uint64_t size
        if not 0 <= connection < self.connections:
            raise IndexError(connection)
        cdef Queue *waiting = self.waiting + connection
        while at < end:
            after = <const uint8_t *> memchr(at, 10, end - at)
            if after == NULL:
                break
            after += 1
            if not waiting.length or after - at < 4 or at[0] not in b"+:$-":
                raise ValueError("not a reply to a command")
            if at[0] == b"-" or at[1] == b"-":
                self.refusal = self.refusal or at[: after - at - 2]
            elif at[0] == b"$":
                size, digit = 0, at + 1
                while digit < after - 2:
                    if not 48 <= digit[0] <= 57 or size >> 32:
                        raise ValueError("invalid length")
                    size, digit = 10 * size + digit[0] - 48, digit + 1
                if <uint64_t> (end - after) < size + 2:
                    break
                after += size + 2
            at = after
            self.clients.clients[waiting.first].replies -= 1
            if not self.clients.clients[waiting.first].replies:
                done.append(_pop(waiting, self.clients.clients))
        return at - start
