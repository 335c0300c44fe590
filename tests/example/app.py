"""A guest book: names are kept in PostgreSQL, and Redis counts the visits."""

import os
import socket
import subprocess
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import unquote


def ask_database(query, **variables):
    """Return the answer of PostgreSQL; a variable stands in the query as :'name'."""
    words = [word for name, text in variables.items() for word in ("-v", f"{name}={text}")]
    command = ["psql", os.environ["DATABASE"], "-qAt", "-v", "ON_ERROR_STOP=1", *words]
    done = subprocess.run(command, input=query, capture_output=True, text=True, check=True)
    return done.stdout.split()


def count_visit():
    """Return how many visits there were, with this one."""
    with socket.create_connection((os.environ["REDIS"], 6379)) as redis:
        redis.sendall(b"INCR visits\r\n")
        return int(redis.makefile().readline()[1:])


class Page(BaseHTTPRequestHandler):
    def do_GET(self):
        self.answer(f"{count_visit()} visits, {', '.join(ask_database('select name from guest'))}")

    def do_POST(self):
        ask_database("insert into guest values (:'name')", name=unquote(self.path[1:]))
        self.answer("welcome")

    def answer(self, text):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(text.encode())


if __name__ == "__main__":
    ask_database("create table if not exists guest (name text)")
    server = HTTPServer(("", 0), Page, bind_and_activate=False)
    server.socket = socket.socket(fileno=3)  # the one of `listen`
    server.serve_forever()
