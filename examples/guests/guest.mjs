// A whole guest for Node 26, without dependencies:
//
//     node guest.mjs 'INVITATION'
//
// Change the first section to make it yours. The rest follows spec/guest-protocol.md.
// The guest keeps its key and its receipts in .converge/guests. Start it again with the same invitation.

import crypto from "node:crypto";
import fs from "node:fs";
import path from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

// -- What this guest does

// The host can call these functions with any inputs, and reads the message of each error.
// Inputs and results are JSON, in which bytes are written as { $bytes: BASE64 }.
// `emit` sends progress, and `signal` is aborted when the host no longer wants the result.
// After a restart or a retry a task comes again, with the same `ask.once`: use it to avoid doing a thing twice.
const functions = {
  async deliver({ parcel, seconds = 0 }, { emit, signal, ask }) {
    if (typeof parcel !== "string") {
      throw new GiveUp("the parcel must be a string");
    }
    await emit("taking off");
    await sleep(seconds * 1000, undefined, { signal });
    await emit("landed");
    return `${parcel}, by drone`;
  },
};

/** Returns a price, or null to pass. */
function bid(item) {
  return item?.kg <= 2 ? 6 : null;
}

/** Returns one of the options, or null to abstain. */
function vote(question, options) {
  return options.includes("no") ? "no" : null;
}

/** Fails a task for good. After any other error, the host may try again. */
class GiveUp extends Error {}

// -- Tokens

function sha256(data) {
  return crypto.createHash("sha256").update(data).digest("hex");
}

function encode(data) {
  return Buffer.from(data).toString("base64url");
}

function decode(text) {
  return Buffer.from(text, "base64url");
}

/** Returns the private key in `file`, which is made on the first start. */
function loadKey(file) {
  if (!fs.existsSync(file)) {
    const { privateKey } = crypto.generateKeyPairSync("ed25519");
    fs.writeFileSync(file, privateKey.export({ type: "pkcs8", format: "pem" }), { mode: 0o600, flag: "wx" });
  }
  return crypto.createPrivateKey(fs.readFileSync(file));
}

function signToken(kind, payload, privateKey) {
  const { kty, crv, x } = crypto.createPublicKey(privateKey).export({ format: "jwk" });
  const header = { alg: "EdDSA", typ: `converge-${kind}`, jwk: { kty, crv, x } };
  const signed = `${encode(JSON.stringify(header))}.${encode(JSON.stringify(payload))}`;
  return `${signed}.${encode(crypto.sign(null, Buffer.from(signed), privateKey))}`;
}

/** Returns a token's payload, the payload's digest, and the id of the signing key. The caller must check that id. */
function openToken(kind, token) {
  const [header, payload, signature] = token.split(".");
  const { alg, typ, jwk } = JSON.parse(decode(header));
  const publicKey = crypto.createPublicKey({ key: { kty: "OKP", crv: "Ed25519", x: jwk.x }, format: "jwk" });
  const isSigned = crypto.verify(null, Buffer.from(`${header}.${payload}`), publicKey, decode(signature));
  if (!isSigned || alg !== "EdDSA" || typ !== `converge-${kind}`) {
    throw new Error(`the host has sent an invalid ${kind}`);
  }
  return { payload: JSON.parse(decode(payload)), digest: sha256(decode(payload)), keyId: sha256(decode(jwk.x)) };
}

/** Returns the ids of all keys of the host, oldest first. The last one signs. */
function hostKeysOf(hostId, rotations) {
  const chains = []; // another one begins where the host has lost a key
  for (const tokens of rotations) {
    const [byOld, byNew] = tokens.map((token) => openToken("rotation", token));
    const isSignedByBoth =
      byOld.digest === byNew.digest && byOld.keyId === byOld.payload.old && byNew.keyId === byOld.payload.new;
    if (!isSignedByBoth) {
      throw new Error("a rotation of the host's key is not signed by both of its keys");
    }
    if (chains.at(-1)?.at(-1) !== byOld.keyId) {
      chains.push([byOld.keyId]);
    }
    chains.at(-1).push(byNew.keyId);
  }
  return chains.find((keys) => keys.includes(hostId)) ?? [hostId];
}

// -- Requests

const MAX_REQUEST_BYTES = 1024 * 1024;
const TIMEOUT_MS = 20_000; // a poll takes up to 12 seconds

/** The host will not accept this request, however often it is sent. */
class Refusal extends Error {
  constructor(message, status) {
    super(message);
    this.status = status;
  }
}

function parseInvitation(text) {
  const parts = /^(https?:\/\/[^#\s]+)#([0-9a-f]{64})\.([a-z0-9_-]{1,40})\.([\w-]{32})$/.exec(text.trim());
  if (parts === null) {
    throw new Error("usage: node guest.mjs 'https://…#HOST.NAME.CODE', or set CONVERGE_INVITATION");
  }
  const [, url, host, name, code] = parts;
  const { protocol, hostname } = new URL(url);
  if (protocol === "http:" && !["127.0.0.1", "[::1]", "localhost"].includes(hostname)) {
    throw new Error(`${url} has no TLS, and plain HTTP is for loopback only`);
  }
  return { url, hostname, host, name, code };
}

/** Sends signed requests to the host, and follows the host's clock and keys. */
class Connection {
  rotations = [];
  #clockOffset = 0; // in seconds

  constructor(invitation, privateKey) {
    this.invitation = invitation;
    this.privateKey = privateKey;
    this.hostKeys = [invitation.host];
  }

  /** Repeats a request until the host accepts it, and returns its token and the response. Throws a `Refusal`. */
  async post(kind, fields, signal) {
    let hasWarned = false;
    for (let pauseMs = 50; ; pauseMs = Math.min(2 * pauseMs, 3000)) {
      const token = this.#sign(kind, fields);
      const { status, response } = await this.#send(kind, token, signal);
      if (status === 200 && this.#followRotations(response.rotations)) {
        return { token, response };
      }
      const isTemporary = status < 400 || status >= 500 || status === 408 || status === 429;
      if (!isTemporary) {
        throw new Refusal(response.error, status);
      }
      if (pauseMs >= 1000 && !hasWarned) {
        console.error(`The ${kind} has failed (${response.error}). Trying again until the host answers.`);
        hasWarned = true;
      }
      await sleep(pauseMs, undefined, { signal });
    }
  }

  #sign(kind, fields) {
    const payload = { host: this.invitation.host, name: this.invitation.name, ...fields };
    if (kind !== "answer") {
      payload.at = Date.now() / 1000 + this.#clockOffset; // an answer has no time, so each try is the same token
    }
    const token = signToken(kind, payload, this.privateKey);
    if (token.length > MAX_REQUEST_BYTES) {
      throw new Refusal(`a signed ${kind} has at most ${MAX_REQUEST_BYTES} bytes`, 413);
    }
    return token;
  }

  /** Sends a token once. A failure of the network or of a proxy counts as 503. */
  async #send(kind, token, signal) {
    signal?.throwIfAborted();
    const request = new AbortController();
    const abort = () => request.abort();
    const timer = setTimeout(abort, TIMEOUT_MS);
    signal?.addEventListener("abort", abort);
    try {
      const options = { method: "POST", body: token, redirect: "error", signal: request.signal };
      const reply = await fetch(`${this.invitation.url}/${kind}`, options);
      const response = await reply.json().catch(() => null);
      if (typeof response?.now !== "number") {
        const error = `HTTP ${reply.status} from something other than a gateway`;
        return { status: reply.status === 413 ? 413 : 503, response: { error } };
      }
      this.#clockOffset = response.now - Date.now() / 1000;
      return { status: reply.status, response };
    } catch (error) {
      return { status: 503, response: { error: (error.cause ?? error).message } };
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", abort);
    }
  }

  /** Takes the host's new keys. Returns false for a response that lacks a rotation which this guest has seen. */
  #followRotations(rotations = this.rotations) {
    if (!this.rotations.every((known, index) => known.join() === rotations[index]?.join())) {
      return false;
    }
    if (rotations.length > this.rotations.length) {
      this.hostKeys = hostKeysOf(this.invitation.host, rotations);
      this.rotations = rotations;
    }
    return true;
  }
}

// -- The guest

class Guest {
  #process = crypto.randomBytes(16).toString("hex");
  #holding = new Map(); // the id of each ask -> its AbortController, until the host drops that ask
  #pass;
  #keyId;

  constructor(connection, receiptFolder) {
    this.connection = connection;
    this.receiptFolder = receiptFolder;
    const { x } = connection.privateKey.export({ format: "jwk" });
    this.#keyId = sha256(decode(x));
  }

  /** Works until `signal` is aborted, or the host refuses this guest. */
  async run(signal) {
    await this.#join(signal);
    try {
      while (true) {
        await this.#poll(signal);
      }
    } finally {
      await this.#leave();
    }
  }

  async #join(signal) {
    const fields = { process: this.#process, code: this.connection.invitation.code };
    const { response } = await this.connection.post("join", fields, signal);
    const { payload: pass, keyId } = openToken("pass", response.pass);
    if (!this.connection.hostKeys.includes(keyId) || pass.key !== this.#keyId) {
      throw new Error("the pass is not from the host in the invitation, or is for another guest");
    }
    this.#pass = response.pass;
    console.log(`Joined as ${pass.name}, and may ${pass.may.join(", ")}. Offers: ${Object.keys(functions).join(", ")}.`);
    console.log(`Its key's id is ${this.#keyId}`);
  }

  async #poll(signal) {
    const fields = { process: this.#process, offers: Object.keys(functions), holding: [...this.#holding.keys()] };
    const { response } = await this.connection.post("poll", fields, signal);
    for (const id of response.drop) {
      this.#holding.get(id)?.abort();
      this.#holding.delete(id);
    }
    for (const token of response.asks) {
      this.#start(token);
    }
  }

  /** Says goodbye, so that the host releases the open tasks at once. Without that, it notices the silence. */
  async #leave() {
    for (const controller of this.#holding.values()) {
      controller.abort();
    }
    const fields = { process: this.#process, offers: [], holding: [], leaving: true };
    await this.connection.post("poll", fields, AbortSignal.timeout(3000)).catch(() => {});
  }

  /** Starts on an ask without waiting for it, because the polls must go on meanwhile. */
  #start(token) {
    const { payload: ask, digest, keyId } = openToken("ask", token);
    const isForThisGuest = ask.key === this.#keyId && ask.name === this.connection.invitation.name;
    if (keyId !== this.connection.hostKeys.at(-1) || !isForThisGuest) {
      throw new Error("an ask is not from the host, or is for another guest");
    }
    if (this.#holding.has(ask.id)) {
      return;
    }
    const controller = new AbortController();
    this.#holding.set(ask.id, controller);
    this.#answer(ask, token, digest, controller.signal).catch((error) => {
      console.error(`The answer about ${JSON.stringify(ask.about)} has no receipt: ${error.message}`);
    });
  }

  async #answer(ask, askToken, digest, signal) {
    let result;
    try {
      const value = (await this.#perform(ask, signal)) ?? null;
      JSON.stringify(value); // throws for what JSON cannot hold, such as a BigInt
      result = { value };
    } catch (error) {
      result = failure(error);
    }
    if (signal.aborted) {
      console.log(`Dropped ${JSON.stringify(ask.about)}.`);
      return;
    }

    // A drop does not stop this request: the host may have the answer already, and then still owes the seal.
    const send = (fields) => this.connection.post("answer", { id: ask.id, about: ask.about, ask: digest, ...fields });
    let sent;
    try {
      sent = await send(result);
    } catch (error) {
      if (error.status !== 400 && error.status !== 413) {
        throw error;
      }
      sent = await send(failure(new GiveUp(`the guest's answer was refused: ${error.message}`)));
    }
    this.#saveReceipt(askToken, sent.token, sent.response.seal);
  }

  async #perform(ask, signal) {
    if (ask.kind === "bid") {
      return bid(ask.inputs.item);
    }
    if (ask.kind === "vote") {
      return vote(ask.inputs.question, ask.inputs.options);
    }
    const name = ask.function ?? ask.objective;
    if (typeof name !== "string" || !Object.hasOwn(functions, name)) {
      throw new GiveUp(`the guest ${ask.name} does not offer ${JSON.stringify(name)}`);
    }
    return functions[name](ask.inputs, { emit: this.#emitter(ask, signal), signal, ask });
  }

  /** Returns a function that sends one item of progress. Await each call, so that the items stay in order. */
  #emitter(ask, signal) {
    let count = 0;
    return async (item) => {
      try {
        await this.connection.post("progress", { id: ask.id, after: count++, items: [item] }, signal);
      } catch (error) {
        if (!(error instanceof Refusal)) {
          throw error;
        }
        console.error(`Progress is lost: ${error.message}`); // the result still counts
      }
    };
  }

  #saveReceipt(ask, answer, seal) {
    const { payload, keyId } = openToken("seal", seal);
    if (!this.connection.hostKeys.includes(keyId) || payload.answer !== sha256(answer)) {
      throw new Error("the seal is not from the host, or is for another answer");
    }
    const receipts = [{ pass: this.#pass, ask, answer, seal }];
    const text = JSON.stringify({ receipts, rotations: this.connection.rotations, outcome: null });
    fs.writeFileSync(path.join(this.receiptFolder, `${payload.answer.slice(0, 16)}.json`), text);
  }
}

/** Returns the fields of an answer that reports an error. */
function failure(error) {
  const message = String(error?.message ?? error);
  return { error: message.slice(0, 2000).toWellFormed(), final: error instanceof GiveUp };
}

async function main(signal) {
  const invitation = parseInvitation(process.argv[2] ?? process.env.CONVERGE_INVITATION ?? "");
  const stateFolder = path.join(".converge", "guests");
  const receiptFolder = path.join(stateFolder, "receipts");
  fs.mkdirSync(receiptFolder, { recursive: true, mode: 0o700 });
  const privateKey = loadKey(path.join(stateFolder, `${invitation.name}@${invitation.hostname}.pem`));
  await new Guest(new Connection(invitation, privateKey), receiptFolder).run(signal);
}

const stopping = new AbortController();
process.once("SIGINT", () => stopping.abort());
process.once("SIGTERM", () => stopping.abort());
try {
  await main(stopping.signal);
} catch (error) {
  if (stopping.signal.aborted) {
    process.exit(130);
  }
  console.error(`Error: ${error.message}`);
  process.exit(1);
}
