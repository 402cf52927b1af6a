"""Serves chDB, the embeddable build of current ClickHouse, through a subset of ClickHouse's HTTP interface.

Usage: clickhouse_server.py DIRECTORY PORT

ClickHouse itself decompresses, parses and stores the data. See https://clickhouse.com/docs/interfaces/http.
"""

import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

from chdb.session import Session

directory = Path(sys.argv[1])
session = Session(str(directory / "data"))
lock = threading.Lock()


def run(parameters, body, encoding):
    query = parameters.pop("query", "")
    parameters.pop("wait_end_of_query", None)
    if not query.startswith("INSERT"):
        return session.query(query + body.decode(), "TabSeparated").bytes()
    (directory / "body").write_bytes(body)
    insert, format_name = query.rsplit(" FORMAT ", 1)
    settings = ", ".join(f"{name} = '{value}'" for name, value in {"max_threads": 1, **parameters}.items())
    source = f"FROM INFILE '{directory}/body' COMPRESSION '{encoding}'"
    session.query(f"{insert} {source} SETTINGS {settings} FORMAT {format_name}")
    return b""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        length = int(self.headers["Content-Length"])
        body = self.rfile.read(length)
        if len(body) < length:
            return
        try:
            with lock:
                parameters = dict(parse_qsl(urlsplit(self.path).query))
                status, result = 200, run(parameters, body, self.headers.get("Content-Encoding", "none"))
        except RuntimeError as error:
            status, result = 500, str(error).encode()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(result)))
        self.end_headers()
        self.wfile.write(result)


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Handler).serve_forever()
