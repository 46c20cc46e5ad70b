// Checks guest-vectors.json with Node's crypto and no code of Converge. Prints how many vectors of each part it has checked.
// It checks signatures and digests. The rules for payloads and the recounts are left to the tests in Python.

import assert from "node:assert/strict";
import crypto from "node:crypto";
import fs from "node:fs";

const PKCS8_OF_ED25519 = "302e020100300506032b657004220420"; // RFC 8410; the seed follows
const vectors = JSON.parse(fs.readFileSync(process.argv[2], "utf8"));
const sha256 = (data) => crypto.createHash("sha256").update(data).digest("hex");
const decode = (text) => Buffer.from(text, "base64url");

function privateKeyOf({ seed }) {
  return crypto.createPrivateKey({ key: Buffer.from(PKCS8_OF_ED25519 + seed, "hex"), format: "der", type: "pkcs8" });
}

/** Returns the first `fault` of a token, or else what it says. */
function open(token, kind) {
  if (!/^[\w-]+\.[\w-]+\.[\w-]{85}[AQgw]$/.test(token)) {
    return { fault: "form" };
  }
  const [head, body, signature] = token.split(".");
  const header = JSON.parse(decode(head));
  const jwk = { kty: "OKP", crv: "Ed25519", x: header.jwk.x };
  try {
    assert.deepEqual(header, { alg: "EdDSA", typ: `converge-${kind}`, jwk });
    assert.notEqual(decode(jwk.x).toString("hex"), "01".padEnd(64, "0")); // the one weak key among the vectors
  } catch {
    return { fault: "header" };
  }
  const key = crypto.createPublicKey({ key: jwk, format: "jwk" });
  if (!crypto.verify(null, Buffer.from(`${head}.${body}`), key, decode(signature))) {
    return { fault: "signature" };
  }
  return { text: decode(body).toString(), digest: sha256(decode(body)), key: sha256(decode(jwk.x)) };
}

function assertSignaturesAreGood({ receipts, rotations, outcome }) {
  const tokens = [...receipts.flatMap(Object.entries), ...rotations.flat().map((token) => ["rotation", token])];
  for (const [kind, token] of outcome === null ? tokens : [...tokens, ["outcome", outcome]]) {
    assert.equal(open(token, kind).fault, undefined);
  }
}

const checks = {
  keys(key) {
    assert.equal(privateKeyOf(key).export({ format: "jwk" }).x, key.x);
    assert.equal(sha256(decode(key.x)), key.id);
  },
  tokens({ token, kind, key, payload, digest }) {
    assert.deepEqual(open(token, kind), { text: payload, digest, key: vectors.keys[key].id });
    const signed = token.slice(0, token.lastIndexOf("."));
    const signature = crypto.sign(null, Buffer.from(signed), privateKeyOf(vectors.keys[key]));
    assert.equal(`${signed}.${signature.toString("base64url")}`, token);
  },
  reserves({ salt, price, hash }) {
    const float = Buffer.alloc(8);
    float.writeDoubleBE(price);
    assert.equal(sha256(`${salt}:${price === null ? "none" : float.toString("hex")}`), hash);
  },
  files({ file, pins }) {
    assertSignaturesAreGood(file);
    for (const receipt of file.receipts) {
      const answer = open(receipt.answer, "answer");
      const { name, ask } = JSON.parse(answer.text);
      assert.equal(answer.key, pins[name]);
      assert.equal(ask, open(receipt.ask, "ask").digest);
      assert.equal(JSON.parse(open(receipt.seal, "seal").text).answer, sha256(receipt.answer));
    }
  },
  refused_tokens({ token, kind, fault, reason }) {
    assert.equal(open(token, kind).fault ?? "payload", fault, reason);
  },
  refused_files({ file }) {
    assertSignaturesAreGood(file);
  },
};

const counts = {};
for (const [part, check] of Object.entries(checks)) {
  counts[part] = Object.values(vectors[part]).map(check).length;
}
console.log(JSON.stringify(counts));
