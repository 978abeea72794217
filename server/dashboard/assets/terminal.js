// Connects xterm.js to a shell. src/terminal.rs describes the messages.
"use strict";

{
  const screen = document.getElementById("terminal"), fit = new FitAddon.FitAddon();
  const fontFamily = getComputedStyle(screen).getPropertyValue("--mono");
  // Output must not be able to offer links.
  const terminal = new Terminal({ fontFamily, fontSize: 13, cursorBlink: true, theme: { background: "#101113" }, linkHandler: { activate() {} } });
  terminal.loadAddon(fit);
  terminal.open(screen);
  fit.fit();

  const query = new URLSearchParams({ container: screen.dataset.container, columns: terminal.cols, rows: terminal.rows });
  const socket = new WebSocket(`${location.origin.replace("http", "ws")}/terminal?${query}`);
  const send = (data) => socket.readyState === WebSocket.OPEN && socket.send(data);
  const sendSize = () => send(`${terminal.cols} ${terminal.rows}`);
  socket.binaryType = "arraybuffer";
  socket.onmessage = ({ data }) => terminal.write(typeof data === "string" ? `\x1b[31m${data}\x1b[m` : new Uint8Array(data));
  socket.onclose = () => terminal.write("\r\n\x1b[2mThe session has ended. Reload the page to start a new one.\x1b[m\r\n");
  terminal.onData((text) => send(new TextEncoder().encode(text)));
  terminal.onResize(sendSize);
  // Proxies close idle connections.
  setInterval(sendSize, 30000);
  new ResizeObserver(() => fit.fit()).observe(screen);
  terminal.focus();
}
