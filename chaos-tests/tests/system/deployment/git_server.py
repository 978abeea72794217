"""Serves the repositories in a directory over HTTPS with `git http-backend`, for the user with the token `open-sesame`."""

import base64, http.server, os, ssl, subprocess, sys

root = sys.argv[1]
login = "Basic " + base64.b64encode(b"x-access-token:open-sesame").decode()


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path.startswith("/old-name"):
            self.send_response(301)
            self.send_header("Location", self.path.replace("/old-name", "/shop", 1))
            self.send_header("Content-Length", "0")
            return self.end_headers()
        if self.headers["Authorization"] != login:
            self.send_response(401)
            self.send_header("WWW-Authenticate", 'Basic realm="git"')
            self.send_header("Content-Length", "0")
            return self.end_headers()
        path, _, query = self.path.partition("?")
        variables = dict(os.environ, GIT_PROJECT_ROOT=root, GIT_HTTP_EXPORT_ALL="1", REQUEST_METHOD=self.command)
        variables.update(PATH_INFO=path, QUERY_STRING=query, CONTENT_TYPE=self.headers["Content-Type"] or "")
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        answer = subprocess.run(["git", "http-backend"], input=body, env=variables, capture_output=True).stdout
        length = len(answer.partition(b"\r\n\r\n")[2])
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n" % length + answer)

    do_POST = do_GET


server = http.server.ThreadingHTTPServer(("", 8443), Handler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(f"{root}/cert.pem", f"{root}/key.pem")
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
