// Replay the decisions of the seeded worker model, whose steps generate/worker_model/core.py defines.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { Message, StreamState } from "./src/delivery.mjs";
import { ConsumerState } from "./src/worker/consumer.mjs";
import { Entry, inStreamOrder } from "./src/worker/entry.mjs";
import { inherit, markSuspects, toNote } from "./src/worker/handover.mjs";
import { Look } from "./src/worker/look.mjs";
import { Policy } from "./src/worker/policy.mjs";
import { Report } from "./src/worker/report.mjs";
import { Scheduler } from "./src/worker/scheduler.mjs";
import { Window } from "./src/worker/window.mjs";

const BOUNDARIES = { "<": "snapshotBegin", ">": "snapshotEnd", "]": "snapshotEnd" };
const toMs = (seconds) => seconds * 1000;
const toSeqs = (entries) => entries.map((it) => it.seq);

/** The pure parts of one replica, with a method for each step. Calls are numbered from 0. */
class Core {
  nowMs = 0;
  calls = [];

  constructor(settings) {
    const { concurrency, max_attempts, ack_wait_s, retry_delay_s, batch_wait_s } = settings;
    this.settings = settings;
    this.window = new Window(toMs(ack_wait_s), { isKeyed: concurrency > 1 });
    this.policy = new Policy(toMs(retry_delay_s), max_attempts);
    this.scheduler = new Scheduler(this.policy, concurrency, toMs(batch_wait_s), toMs(ack_wait_s));
  }

  get state() {
    const { window, nowMs } = this;
    return [window.mode, window.pin, window.isLeased(nowMs), window.mayStart(nowMs)];
  }

  pull() {
    this.window.notePull(this.nowMs);
  }

  receive([seq, consumerSeq, count, keys, pin]) {
    const [key, orderKey = ""] = keys.split("/");
    const message = new Message({
      reply: `$JS.ACK.cs.w.${count}.${seq}.${consumerSeq}.0.0`,
      headers: new Map(pin ? [["Nats-Pin-Id", pin]] : []),
      data: new Uint8Array(1),
    });
    const operation = BOUNDARIES[key];
    const change = operation ? { operation } : { key };
    const entry = new Entry(message, change, "users", this.nowMs, this.settings.batch_size);
    this.window.receive(Object.assign(entry, { orderKey, isShared: key === "]" }));
  }

  confirm({ state, metadata, missing, asked, reported }) {
    const { window, settings } = this;
    const [consumerSeq, deliveredSeq, acknowledgedSeq, unacknowledged, pin] = state;
    const isPinned = settings.window > 1;
    const reading = {
      state: { consumerSeq, deliveredSeq, acknowledgedSeq, unacknowledged, pin, isPinned },
      missing,
      askedAtMs: toMs(asked),
      reportedAtMs: toMs(reported),
    };
    const lacks = window.lacksDeliveries(reading);
    const wasCollecting = window.mode === "collecting";
    const { disowned, recalled } = window.confirm(reading, this.nowMs);
    if (wasCollecting) inherit(window, metadata);
    if (wasCollecting && window.mode === "complete") {
      const changesAtOnce = settings.concurrency * settings.batch_size;
      markSuspects(window, metadata, settings.max_attempts, changesAtOnce);
    }
    return { lacks, disowned: toSeqs(inStreamOrder(disowned)), recalled };
  }

  examine(info) {
    const state = new ConsumerState({ ...info, delivered: {} });
    return [state.isRestarting, state.generation];
  }

  compare_streams({ former, seen, now }) {
    const look = new Look(new StreamState(former));
    look.extend(Date.parse(seen));
    return look.compare(new StreamState(now));
  }

  agree_to_pass([seq, isPassed]) {
    const { window } = this;
    const end = Object.assign(window.entries.get(seq), { isPassed });
    return [window.waitsForFailure(end), window.isOvertaken(end), window.isSuperseded(end)];
  }

  interrupt() {
    this.window.interrupt();
  }

  start() {
    const calls = this.scheduler.start([this.window], this.nowMs);
    this.calls.push(...calls);
    const { wakeAtMs } = this.scheduler;
    return [
      calls.map(({ batch, role }) => [toSeqs(batch), role, batch[0].attempts, batch[0].suspicion]),
      wakeAtMs < Infinity ? wakeAtMs / 1000 : null,
    ];
  }

  succeed(number) {
    this.policy.succeed(this.calls[number], [this.window]);
    this.scheduler.end(this.calls[number]);
  }

  fail({ call: number, standby }) {
    const { policy, nowMs } = this;
    const call = this.calls[number];
    policy.fail(call, nowMs);
    const [entry, isAlone] = [call.batch[0], call.batch.length === 1];
    const isLeaving = isAlone && standby && policy.mayBeBroken(entry, nowMs);
    const givesUp = isAlone && policy.givesUp(entry, { isLeaving });
    if (givesUp) entry.state = "done";
    entry.suspicion = "";
    this.scheduler.end(call);
    return { rest_s: isLeaving ? policy.restMs(nowMs) / 1000 : 0, gives_up: givesUp };
  }

  limit_rate({ call: number, wait_s }) {
    this.policy.limitRate(this.calls[number], toMs(wait_s), this.nowMs);
    this.scheduler.end(this.calls[number]);
  }

  fail_permanently(number) {
    const call = this.calls[number];
    this.policy.failPermanently(call, this.nowMs);
    const givesUp = call.batch.length === 1;
    if (givesUp) call.batch[0].state = "done";
    this.scheduler.end(call);
    return givesUp;
  }

  acknowledge() {
    return toSeqs(inStreamOrder(this.window.nextAcknowledgements(this.nowMs)));
  }

  remove(seqs) {
    for (const seq of seqs) this.window.remove(this.window.entries.get(seq));
  }

  drain() {
    this.window.drain();
  }

  reclaim() {
    return this.window.reclaim(this.nowMs);
  }

  hand_over({ metadata, floor, stops }) {
    return toNote(this.window.clear(), metadata, floor, stops ? Infinity : this.nowMs);
  }
}

/** The vectors round the time to wake to a millisecond. */
const isSameTime = (a, b) => a !== null && b !== null && Math.abs(a - b) <= 0.001;

const { workers, reports } = JSON.parse(readFileSync(new URL("../vectors.json", import.meta.url)));
assert.ok(workers.length);
for (const { name, steps, ...settings } of workers) {
  const core = new Core(settings);
  for (const [index, [timeS, step, argument, answer, state]] of steps.entries()) {
    const where = `${name}, step ${index}: ${step} at ${timeS} s`;
    core.nowMs = toMs(timeS);
    const found = core[step](argument) ?? null;
    if (step === "start" && isSameTime(found[1], answer[1])) found[1] = answer[1];
    assert.deepEqual({ where, answer: found, state: core.state }, { where, answer, state });
  }
}

// Another document's change overtakes an unacknowledged one only with a concurrency.
for (const concurrency of [1, 2]) {
  const core = new Core({ concurrency, batch_size: 1, ack_wait_s: 30 });
  core.receive([1, 1, 1, "a", "pin"]);
  core.receive([2, 2, 1, "b", "pin"]);
  core.window.entries.get(1).state = "done";
  assert.deepEqual(toSeqs(core.window.nextBatch(0, ["new"])), concurrency === 1 ? [] : [2]);
}

// The scenarios of generate/report_vectors.py.
const VIEW = [
  ...["partition", "note", "serverTime", "deliveries", "ackFloorSeq", "unacknowledged", "pin"],
  ...["ownDelivery", "ownPin", "held", "slow", "barrier"],
];
assert.ok(reports.length);
for (const { name, limit_s, steps } of reports) {
  const report = new Report(30_000, toMs(limit_s));
  const actions = {
    succeed: (seqs, timeS) => report.succeed(seqs, toMs(timeS)),
    inherit: (partition, seqs, note) => report.inherit(partition, seqs, note),
    fail: (partition, seq, key, type, timeS) => report.fail(partition, seq, key, type, toMs(timeS)),
    fail_permanently: (partition, seq, timeS) => report.failPermanently(partition, seq, toMs(timeS)),
    limit_rate: (untilS, timeS) => report.limitRate(toMs(untilS), toMs(timeS)),
    give_up: (partition, seq) => report.giveUp(partition, seq),
    end_with: (seq, type) => report.endWith(seq, type),
    renew: (partition) => report.renew(partition),
    note(fields, timeS, note) {
      const view = Object.fromEntries(VIEW.map((it, index) => [it, fields[index]]));
      view.held &&= new Set(view.held);
      const found = [report.isDue(view, toMs(timeS)), report.takeNote(view, toMs(timeS))];
      assert.deepEqual([name, timeS, ...found], [name, timeS, note !== view.note, note]);
    },
  };
  for (const [step, ...values] of steps) actions[step](...values);
}
