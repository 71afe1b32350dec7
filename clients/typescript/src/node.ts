/** `allsource/node`: a `fetch` over `node:http`, because the global one takes no TLS options. */

import http from "node:http";
import https from "node:https";
import { text } from "node:stream/consumers";
import type { Fetch, FetchResponse } from "./transport.js";

/** Returns a `fetch` for the client. `options` are those of an `https.Agent`, such as `ca`, `cert` and `key`. */
export function nodeFetch(options: https.AgentOptions = {}): Fetch {
  const plain = new http.Agent({ keepAlive: true, ...options });
  const secure = new https.Agent({ keepAlive: true, ...options });
  return (url, { method, headers, body, signal }) =>
    new Promise((resolve, reject) => {
      const [protocol, agent] = url.startsWith("https:") ? [https, secure] : [http, plain];
      protocol
        .request(url, { method, headers, signal, agent }, (message) => resolve(responseOf(message)))
        .on("error", reject)
        .end(body ?? undefined);
    });
}

function responseOf(message: http.IncomingMessage): FetchResponse {
  let body: ReadableStream<Uint8Array> | undefined;
  return {
    status: message.statusCode ?? 0,
    headers: { get: (name) => message.headers[name]?.toString() ?? null },
    text: () => text(message),
    get body() {
      body ??= streamOf(message);
      return body;
    },
  };
}

function streamOf(message: http.IncomingMessage): ReadableStream<Uint8Array> {
  const chunks: AsyncIterator<Uint8Array> = message[Symbol.asyncIterator]();
  return new ReadableStream({
    async pull(controller) {
      const chunk = await chunks.next();
      if (chunk.done) controller.close();
      else controller.enqueue(chunk.value);
    },
    cancel() {
      message.destroy();
    },
  });
}
