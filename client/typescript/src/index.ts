/// <reference lib="es2022" preserve="true" />
/// <reference lib="esnext.disposable" preserve="true" />

// The interface of the package. No other module can be imported from outside.

export type { LockOptions, TryLockOptions } from "./acquire.js";
export type {
  BatchOptions,
  BatchWrites,
  Condition,
  ConditionalOptions,
  ConditionalResult,
  Increment,
  Writes,
} from "./batch.js";
export { Client, type IncrementOptions, type PutOptions } from "./client.js";
export type { Bounds, Data, Version } from "./data.js";
export type { BoundsToDelete } from "./deleted.js";
export type { Election, Leader } from "./election.js";
export type { Change, DeleteChange, DeleteRangeChange, Entry, PutChange } from "./entry.js";
export * from "./errors.js";
export type { CallOptions } from "./gateways.js";
export type { Leadership, Lock } from "./lock.js";
export type { Cell, QueryOptions, QueryParameter, QueryResult, QueryRows, QuerySummary } from "./query.js";
export type { Entries, RangeQuery, ReadOptions, VersionedEntries } from "./reads.js";
export type { ClientOptions, Endpoints } from "./settings.js";
export type { Isolation, OpenTransaction, TransactOptions } from "./transact.js";
export type { Transaction, TransactionReads, TransactionScope } from "./transaction.js";
export type { Watch, WatchOptions } from "./watch.js";
export type { ConditionOptions } from "./writes.js";
