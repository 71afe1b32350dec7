/** Parses Server-Sent Events. `EventSource` cannot send a token or change nodes. */

/** A message. Unlike in `EventSource`, one with only an `id` counts, because it moves the cursor. */
export interface Message {
  event?: string;
  id?: string;
  data?: string;
}

export class EventStreamParser {
  readonly #decoder = new TextDecoder();
  #line = "";
  #message: Message = {};

  /** Returns the messages that these bytes complete. Lines end with LF or CRLF. */
  push(bytes: Uint8Array): Message[] {
    const messages: Message[] = [];
    const lines = this.#decoder.decode(bytes, { stream: true }).split("\n");
    lines[0] = this.#line + lines[0];
    this.#line = lines.pop() ?? "";
    for (const line of lines) {
      if (line === "" || line === "\r") {
        messages.push(this.#message);
        this.#message = {};
      } else {
        this.#addField(line.endsWith("\r") ? line.slice(0, -1) : line);
      }
    }
    return messages;
  }

  #addField(line: string): void {
    const colon = line.indexOf(":");
    const name = colon < 0 ? line : line.slice(0, colon);
    const value = line.slice(name.length + (line[colon + 1] === " " ? 2 : 1));
    const message = this.#message;
    if (name === "data") message.data = message.data === undefined ? value : `${message.data}\n${value}`;
    else if (name === "event" || name === "id") message[name] = value;
  }
}
