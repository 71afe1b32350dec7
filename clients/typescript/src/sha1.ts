/** SHA-1, for name-based UUIDs only. `crypto.subtle` is asynchronous, and a page over plain HTTP lacks it. */

type State = [number, number, number, number, number];

export function sha1(message: Uint8Array): Uint8Array {
  const padded = new Uint8Array(Math.ceil((message.length + 9) / 64) * 64);
  padded.set(message);
  padded[message.length] = 0x80;
  const blocks = new DataView(padded.buffer);
  blocks.setBigUint64(padded.length - 8, BigInt(message.length * 8));
  let state: State = [0x67452301, 0xefcdab89, 0x98badcfe, 0x10325476, 0xc3d2e1f0];
  for (let at = 0; at < padded.length; at += 64) state = compress(state, new DataView(padded.buffer, at, 64));
  const digest = new DataView(new ArrayBuffer(20));
  for (const [index, word] of state.entries()) digest.setInt32(4 * index, word);
  return new Uint8Array(digest.buffer);
}

function compress(state: State, block: DataView): State {
  const words: number[] = [];
  const back = (steps: number) => words.at(-steps) as number;
  let [a, b, c, d, e] = state;
  for (let round = 0; round < 80; round++) {
    const word = round < 16 ? block.getInt32(4 * round) : rotate(back(3) ^ back(8) ^ back(14) ^ back(16), 1);
    words.push(word);
    [a, b, c, d, e] = [(rotate(a, 5) + mix(round, b, c, d) + e + word) | 0, a, rotate(b, 30), c, d];
  }
  return [a, b, c, d, e].map((word, index) => (word + (state[index] as number)) | 0) as State;
}

function mix(round: number, b: number, c: number, d: number): number {
  if (round < 20) return ((b & c) | (~b & d)) + 0x5a827999;
  if (round < 40) return (b ^ c ^ d) + 0x6ed9eba1;
  if (round < 60) return ((b & c) | (b & d) | (c & d)) + 0x8f1bbcdc;
  return (b ^ c ^ d) + 0xca62c1d6;
}

function rotate(word: number, bits: number): number {
  return (word << bits) | (word >>> (32 - bits));
}
