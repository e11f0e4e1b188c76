"""An SFTP subsystem that makes OpenSSH's behave like other servers.

Its file handles are binary, its status code for a failure is from a later version of the protocol, and it
omits the size of the file that is 13 bytes long. With `FAIL_RENAMES`, every rename fails.
"""

import os
import struct
import subprocess
import sys
import threading

SERVERS = ["/usr/lib/openssh/sftp-server", "/usr/libexec/openssh/sftp-server", "/usr/lib/ssh/sftp-server"]
HANDLE_REQUESTS, STATUS, HANDLE, NAME, ATTRS, EXTENDED = (4, 5, 6, 8, 10, 12), 101, 102, 104, 105, 200
FAILURE, FILE_ALREADY_EXISTS = struct.pack(">I", 4), struct.pack(">I", 11)
FSYNC = b"fsync@openssh.com"
RENAME, MKDIR = 18, 14


def invert(packet, offset):
    """Inverts the bits of OpenSSH's four-byte handle, whose length is at `offset`."""
    handle = slice(offset + 4, offset + 8)
    packet[handle] = bytes(byte ^ 0xFF for byte in packet[handle])


def request(packet):
    if packet[0] in HANDLE_REQUESTS:
        invert(packet, 5)
    elif packet[0] == EXTENDED and packet[9:].startswith(FSYNC):
        invert(packet, 9 + len(FSYNC))
    elif packet[0] == RENAME and "FAIL_RENAMES" in os.environ:
        # Creating the root directory fails with the general status. The last field is an empty set of attributes.
        return bytes([MKDIR]) + packet[1:5] + struct.pack(">I1sI", 1, b"/", 0)
    return packet


def response(packet):
    if packet[0] == HANDLE:
        invert(packet, 5)
    elif packet[0] == STATUS and packet[5:9] == FAILURE:
        packet[5:9] = FILE_ALREADY_EXISTS
    elif packet[0] in (NAME, ATTRS):
        return packet.replace(struct.pack(">IQ", 0xF, 13), struct.pack(">I", 0xE))
    return packet


def relay(source, sink, rewrite):
    with source, sink:
        while length := source.read(4):
            packet = rewrite(bytearray(source.read(int.from_bytes(length, "big"))))
            sink.write(struct.pack(">I", len(packet)) + packet)
            sink.flush()


program = next(filter(os.path.exists, SERVERS))
server = subprocess.Popen([program, *sys.argv[1:]], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
threading.Thread(target=relay, args=(sys.stdin.buffer, server.stdin, request)).start()
relay(server.stdout, sys.stdout.buffer, response)
