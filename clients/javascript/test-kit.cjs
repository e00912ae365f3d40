// The test kit: `startMnc` runs the connector on its own MongoDB and NATS, for any test framework.
//
// It starts `mnc up --for-tests`, which answers each line of JSON with one line, in order. That
// process stops when its standard input closes, so even a killed test run leaves nothing behind.
// This file is CommonJS, which Jest loads without a transform, and which modules can import too.

"use strict";

const { spawn } = require("node:child_process");
const { createInterface } = require("node:readline");

const NOT_INSTALLED =
  "the command `mnc` isn't on PATH; install it from a checkout of mnc with " +
  "`pip install '../mnc[embedded]'`, or install a release's wheel with the extra `embedded`";

exports.startMnc = async function startMnc({ config = "mnc.toml", images = false } = {}) {
  const options = ["up", "--for-tests", "--config", config, ...(images ? ["--create-collections"] : [])];
  // Jest gives tests a copy of `process.env`, which `spawn` wouldn't use by default.
  const child = spawn("mnc", options, { env: process.env });
  const waiting = [];
  let said = "";
  let failure;

  child.stdin.on("error", () => {}); // "close" reports why
  child.stderr.on("data", (text) => (said = (said + text).slice(-4000)));
  createInterface({ input: child.stdout }).on("line", (line) => waiting.shift()?.(JSON.parse(line)));
  const closed = new Promise((resolve) => {
    child.on("error", (error) => resolve(error.code === "ENOENT" ? NOT_INSTALLED : error.message));
    child.on("close", (code, signal) => resolve(`\`mnc up\` has exited with ${code ?? signal}:\n${said}`));
  }).then((error) => {
    failure = { error };
    for (const answer of waiting.splice(0)) answer(failure);
  });

  async function nextAnswer() {
    const answer = failure ?? (await new Promise((resolve) => waiting.push(resolve)));
    if (answer.error) throw new Error(`mnc: ${answer.error}`);
    return answer;
  }

  async function ask(request) {
    child.stdin.write(`${JSON.stringify(request)}\n`);
    await nextAnswer();
  }

  const addresses = await nextAnswer();
  return {
    mongoUri: addresses.mongo_uri,
    natsUrl: addresses.nats_url,
    httpUrl: addresses.http_url,
    stream: addresses.stream,
    env: addresses.env,
    async wait(...names) {
      const { streamOnly = false, timeoutMs = 30_000 } = typeof names.at(-1) === "object" ? names.pop() : {};
      if (names.length && streamOnly) throw new TypeError("streamOnly can't be combined with the names of workers");
      await ask({ do: "wait", workers: names.length || streamOnly ? names : null, timeout_s: timeoutMs / 1000 });
    },
    reset: () => ask({ do: "reset" }),
    async stop() {
      child.stdin.end();
      await closed;
    },
  };
};
