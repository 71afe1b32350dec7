// What the client must do in every runtime. The first of `urls` refuses connections.

import { Client, derivedEventId, newEventId } from "allsource";

export async function scenario(urls, timeoutMs) {
  const fresh = () => new Client({ urls, timeoutMs });
  const [client, name] = [fresh(), newEventId()];
  const event = (number) => ({ type: "T", data: 2n ** 64n, id: derivedEventId(name, `${number}`) });
  const appended = await Promise.all([1, 2, 3].map((number) => client.append(name, event(number))));
  const conflict = await fresh().append(name, event(4), { expectedVersion: 1 }).catch((error) => error.name);
  const read = await fresh().readStream(name).toArray();

  const subscription = fresh().subscribe({ stream: name, from: "start" })[Symbol.asyncIterator]();
  for (const _ of read) await subscription.next();
  const waiting = subscription.next();
  await subscription.return();

  const [stop, handled] = [new AbortController(), []];
  const handle = ({ version }) => handled.push(version) === 2 && stop.abort();
  await fresh().consume(name, handle, { prefix: name, signal: stop.signal });

  await fresh().delete(name);
  return {
    versions: appended.map(({ lastVersion }) => lastVersion).sort(),
    conflict,
    isExact: read.every(({ data }) => data === 2n ** 64n),
    hasEnded: (await waiting).done,
    handled,
    deleted: await fresh().readStream(name).toArray().catch((error) => error.name),
  };
}
