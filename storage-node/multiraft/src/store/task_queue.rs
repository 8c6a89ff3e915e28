//! The queue of a Raft thread or an apply thread. It is unbounded; its senders limit it: see `RaftTaskSender` and
//! `ApplyBudget`. Queueing a task and waking the thread are separate steps, so a task can wait for the next pass.

use crossbeam_channel::{Receiver, Sender, unbounded};
use rangedb_host::thread::Wakeup;
use std::sync::Arc;
use std::time::Duration;

pub struct TaskSender<T> {
    tasks: Sender<T>,
    wakeup: Arc<Wakeup>,
}

/// The thread's end of a task queue. Dropping the receiver drops the waiting tasks.
pub struct TaskReceiver<T> {
    tasks: Receiver<T>,
    wakeup: Arc<Wakeup>,
}

pub fn task_queue<T>() -> (TaskSender<T>, TaskReceiver<T>) {
    let ((sender, tasks), wakeup) = (unbounded(), Arc::default());
    (TaskSender { tasks: sender, wakeup: Arc::clone(&wakeup) }, TaskReceiver { tasks, wakeup })
}

impl<T> TaskSender<T> {
    /// Adds a task and wakes the thread. The task is dropped if the thread has ended, which it has only if the process is
    /// stopping or failing.
    pub fn send(&self, task: T) {
        if self.enqueue(task) {
            self.wake();
        }
    }

    /// Adds a task, and does not wake the thread. False if the thread has ended.
    pub fn enqueue(&self, task: T) -> bool {
        self.tasks.send(task).is_ok()
    }

    pub fn waiting_count(&self) -> usize {
        self.tasks.len()
    }

    pub fn wake(&self) {
        self.wakeup.notify();
    }
}

impl<T> Clone for TaskSender<T> {
    fn clone(&self) -> Self {
        Self { tasks: self.tasks.clone(), wakeup: Arc::clone(&self.wakeup) }
    }
}

impl<T> TaskReceiver<T> {
    pub fn take(&self) -> Option<T> {
        self.tasks.try_recv().ok()
    }

    /// Waits for a task, at most for `limit`. It may return `None` earlier.
    pub fn take_within(&self, limit: Duration) -> Option<T> {
        let task = self.take();
        if task.is_some() || limit.is_zero() {
            return task;
        }
        self.wakeup.wait(limit);
        self.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_wakeup_is_lost_between_two_threads() {
        let next = |tasks: &TaskReceiver<u32>| loop {
            if let Some(task) = tasks.take_within(Duration::from_secs(3600)) {
                break task;
            }
        };
        let ((request, requests), (response, responses)) = (task_queue(), task_queue());
        let add = move || {
            for _ in 0..500 {
                response.send(next(&requests) + next(&requests));
            }
        };
        let thread = rangedb_host::spawn_thread("adder", add).unwrap();
        for number in 0..500 {
            assert!(request.enqueue(number));
            request.send(1);
            assert_eq!(next(&responses), number + 1);
        }
        thread.join().unwrap();
        assert!(!request.enqueue(0));
    }
}
