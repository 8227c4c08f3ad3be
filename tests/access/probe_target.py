"""A target for probes on port 8080, which prints each connection. `/CODE?URL` redirects, and all else succeeds."""

import http.server
import socket
import socketserver


class Handler(http.server.BaseHTTPRequestHandler):
    def handle(self):
        print("connection", flush=True)
        super().handle()

    def answer(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        code, _, location = self.path[1:].partition("?")
        self.send_response(int(code or 200))
        self.send_header("Location", location)
        self.end_headers()

    do_GET = do_PUT = answer


class Server(socketserver.ThreadingTCPServer):
    address_family = socket.AF_INET6


if __name__ == "__main__":
    with Server(("::", 8080), Handler) as server:
        print("listening", flush=True)
        server.serve_forever()
