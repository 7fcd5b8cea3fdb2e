"""A program on a kubelet's port that counts what it receives. usage: silent_listener.py UID ADDRESS PORT

It prints its port. For each line of input, it then accepts one connection, and prints how many bytes came through it.
"""

import os
import socket
import sys

if __name__ == "__main__":
    uid, address, port = sys.argv[1:]
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    os.setuid(int(uid))
    with socket.socket(family) as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind((address, int(port)))
        server.listen()
        print(server.getsockname()[1], flush=True)
        for _ in sys.stdin:
            with server.accept()[0] as connection:
                print(len(connection.recv(4096)), flush=True)
