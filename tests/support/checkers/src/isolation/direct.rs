//! Finds anomalies in single reads: internal inconsistencies, and reads of values that must not be visible.
//!
//! It checks all transactions, including aborted ones: no transaction may read uncommitted values.

use super::anomaly::Anomaly;
use super::history::{Key, Op, Outcome};
use super::index::{Index, Number, Version};
use super::report::Report;
use std::collections::{HashMap, HashSet};

pub fn check<'b>(index: &Index<'b>, report: &mut Report<'b>) {
    let mut sound_lists = HashMap::new();
    for number in 0..index.transactions.len() {
        TransactionCheck { index, report, number, known: HashMap::new() }.check();
        values(index, report, number);
        elements(index, report, number, &mut sound_lists);
        dirty_updates(index, report, number);
    }
}

/// The state of a key as a transaction should see it.
#[derive(Clone, Debug)]
enum View {
    Register {
        value: Version,
        is_own: bool,
    },
    /// The last `own` elements are this transaction's; `whole` if the elements before them are known.
    List {
        elements: Vec<u64>,
        own: usize,
        whole: bool,
    },
}

struct TransactionCheck<'a, 'b> {
    index: &'a Index<'b>,
    report: &'a mut Report<'b>,
    number: Number,
    known: HashMap<Key, View>,
}

impl TransactionCheck<'_, '_> {
    fn check(mut self) {
        for op in &self.index.transactions[self.number].ops {
            match op {
                Op::Append { key, element } => self.append(*key, *element),
                Op::Write { key, value } => {
                    self.known.insert(*key, View::Register { value: Some(*value), is_own: true });
                }
                Op::Read { key, found } => self.register(*key, *found),
                Op::ReadList { key, found } => self.list(*key, found),
                Op::ReadSpan { start, end, found } => {
                    for key in self.index.registers(*start, *end) {
                        self.register(key, found.get(&key).copied());
                    }
                }
            }
        }
    }

    fn append(&mut self, key: Key, element: u64) {
        let blind = View::List { elements: Vec::new(), own: 0, whole: false };
        if let View::List { elements, own, .. } = self.known.entry(key).or_insert(blind) {
            elements.push(element);
            *own += 1;
        }
    }

    fn register(&mut self, key: Key, found: Version) {
        if let Some(View::Register { value, is_own }) = self.known.get(&key).cloned() {
            if value == found {
                return;
            }
            let anomaly = if is_own { Anomaly::Internal } else { Anomaly::NonRepeatableRead };
            let (value, found) = (format_version(value), format_version(found));
            let text = format!("read {found} of {key}, after {value}");
            self.report.add(anomaly, &[self.number], &text);
            if is_own {
                return;
            }
        }
        self.known.insert(key, View::Register { value: found, is_own: false });
    }

    fn list(&mut self, key: Key, found: &[u64]) {
        if let Some(View::List { elements, own, whole }) = self.known.get(&key) {
            let agrees = if *whole { found == elements } else { found.ends_with(elements) };
            if !agrees {
                let anomaly = if *own > 0 { Anomaly::Internal } else { Anomaly::NonRepeatableRead };
                let text = format!("read {found:?} of {key}, after {elements:?}");
                self.report.add(anomaly, &[self.number], &text);
            }
            if *own > 0 {
                return;
            }
        }
        self.known.insert(key, View::List { elements: found.to_vec(), own: 0, whole: true });
    }
}

pub fn format_version(version: Version) -> String {
    version.map_or_else(|| "nothing".to_owned(), |value| value.to_string())
}

/// Checks versions written by other transactions: written at all, not aborted, not intermediate.
fn values(index: &Index<'_>, report: &mut Report<'_>, number: Number) {
    for read in &index.digests[number].reads {
        let Some(value) = read.version else { continue };
        let key = read.key;
        let Some(writer) = index.writers.get(&(key, value)) else {
            let text = format!("read {value} of {key}, which was never written");
            report.add(Anomaly::Unwritten, &[number], &text);
            continue;
        };
        if index.transactions[writer.by].outcome == Outcome::Aborted {
            let text = format!("T{number} read {value} of {key}, which T{} wrote", writer.by);
            report.add(Anomaly::G1a, &[number, writer.by], &text);
        }
        if !writer.is_last && writer.by != number {
            let text = format!(
                "T{number} read {value} of {key}, which T{} wrote and overwrote",
                writer.by
            );
            report.add(Anomaly::G1b, &[number, writer.by], &text);
        }
    }
}

/// Checks the inner elements of lists. Most lists are prefixes of one that was already found to be sound.
fn elements<'a>(
    index: &'a Index<'_>,
    report: &mut Report<'_>,
    number: Number,
    sound: &mut HashMap<Key, &'a [u64]>,
) {
    for op in &index.transactions[number].ops {
        let Op::ReadList { key, found } = op else { continue };
        if sound.get(key).is_some_and(|list| list.starts_with(found)) {
            continue;
        }
        if element_by_element(index, report, number, *key, found)
            && sound.get(key).is_none_or(|list| list.len() < found.len())
        {
            sound.insert(*key, found);
        }
    }
}

/// Returns true if the list is sound.
fn element_by_element(
    index: &Index<'_>,
    report: &mut Report<'_>,
    number: Number,
    key: Key,
    found: &[u64],
) -> bool {
    let (mut sound, mut distinct, mut aborted) = (true, HashSet::new(), None);
    for (at, element) in found.iter().enumerate() {
        if !distinct.insert(element) {
            let text = format!("read {found:?} of {key}, which contains {element} twice");
            report.add(Anomaly::Duplicate, &[number], &text);
            sound = false;
        }
        let is_last = at + 1 == found.len();
        let Some(writer) = index.writers.get(&(key, *element)) else {
            // The last element is checked as a version.
            if !is_last {
                let text = format!("read {found:?} of {key}; {element} was never written");
                report.add(Anomaly::Unwritten, &[number], &text);
            }
            sound = false;
            continue;
        };
        if index.transactions[writer.by].outcome == Outcome::Aborted {
            if !is_last && writer.by != number {
                let text =
                    format!("T{number} read {found:?} of {key}; T{} wrote {element}", writer.by);
                report.add(Anomaly::G1a, &[number, writer.by], &text);
            }
            aborted = Some((writer.by, *element));
            sound = false;
        } else if let Some((by, lost)) = aborted
            && index.is_committed[writer.by]
        {
            let text = format!(
                "{key} is {found:?}: T{} added {element} to a list with {lost} of T{by}",
                writer.by
            );
            report.add(Anomaly::DirtyUpdate, &[writer.by, by], &text);
            aborted = None;
        }
    }
    sound
}

fn dirty_updates(index: &Index<'_>, report: &mut Report<'_>, number: Number) {
    if !index.is_committed[number] {
        return;
    }
    for write in &index.digests[number].writes {
        let Some(Some(base)) = write.base else { continue };
        let Some(writer) = index.writers.get(&(write.key, base)) else { continue };
        if index.transactions[writer.by].outcome == Outcome::Aborted {
            let text = format!(
                "T{number} wrote {} based on {base}, which T{} wrote to {}",
                write.value, writer.by, write.key
            );
            report.add(Anomaly::DirtyUpdate, &[number, writer.by], &text);
        }
    }
}
