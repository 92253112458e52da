"""Snippets that network tests run in a guest."""

from __future__ import annotations

TRY = """
import os, socket
def trying(work):
    try:
        return work()
    except OSError as e:
        return type(e).__name__
def hear(address, port):
    with socket.create_connection((address, port), timeout=60) as s:
        return s.recv(100).decode()
def ping(address):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_ICMP) as s:
        s.settimeout(60)
        s.sendto(b'\\x08' + bytes(7), (address, 0))
        return s.recv(99)[:1] == b'\\0'
def say_back(port, address=''):
    import threading
    s = socket.create_server((address, port), family=socket.AF_INET6 if ':' in address else socket.AF_INET)
    def serve():
        while True:
            c, who = s.accept()
            c.sendall(who[0].encode())
            c.close()
    threading.Thread(target=serve, daemon=True).start()
"""
