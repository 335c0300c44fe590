"""registry.py DIRECTORY: serve each NAME-TAG.tar of `images.build_image` on 127.0.0.1:5000.

Each request for a layer adds a line to DIRECTORY/layers. While the file `slow` exists there, layers
trickle, and while `stall` exists, they do not begin.
"""

import json
import os
import sys
import tarfile
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

CHUNK = 4096


def read_blob(archive, digest):
    return archive.extractfile(f"blobs/{digest.replace(':', '/')}").read()


def find(name, kind, key):
    if kind == "manifests":
        with tarfile.open(f"{name}-{key}.tar") as archive:
            (manifest,) = json.load(archive.extractfile("index.json"))["manifests"]
            return read_blob(archive, manifest["digest"])
    for path in Path().glob(f"{name}-*.tar"):
        with tarfile.open(path) as archive:
            if f"blobs/{key.replace(':', '/')}" in archive.getnames():
                return read_blob(archive, key)
    raise FileNotFoundError(key)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        data = b"{}" if self.path == "/v2/" else find(*self.path.split("/")[-3:])
        self.send_response(200)
        self.send_header("Content-Type", "application/vnd.oci.image.manifest.v1+json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        sent = 0
        if not data.startswith(b"{"):
            with open("layers", "a") as file:
                print(self.path, file=file)
            while os.path.exists("stall"):
                time.sleep(0.05)
            while os.path.exists("slow") and sent < len(data):
                sent += self.wfile.write(data[sent : sent + CHUNK])
                time.sleep(0.05)
        self.wfile.write(data[sent:])


os.chdir(sys.argv[1])
ThreadingHTTPServer(("127.0.0.1", 5000), Handler).serve_forever()
