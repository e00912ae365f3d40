// Lets a customer's handler overtake that of an order, which has already read the name "outdated".
import { setTimeout as sleep } from "node:timers/promises";
import mongoose from "mongoose";

mongoose.plugin((schema) =>
  schema.pre("replaceOne", async function () {
    if (this.get("customerName") !== "outdated") return;
    const { Customer, Row } = mongoose.models;
    await Customer.updateOne({ name: "outdated" }, { name: "current" });
    while (!(await Row.exists({ customerName: "current" }))) await sleep(10);
  }),
);
