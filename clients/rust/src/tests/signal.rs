//! Tests that waiting threads are woken, and that no system call is made when there are none.

use std::sync::Mutex;
use std::time::Duration;

use super::fake::TIMEOUT;
use crate::signal::Signal;

#[test]
fn only_waiting_threads_are_woken() {
    let (is_set, signal) = (Mutex::new(false), Signal::default());
    let wake = || signal.wake(is_set.lock().unwrap());
    assert!(!wake());
    for timeout in [None, Some(TIMEOUT)] {
        *is_set.lock().unwrap() = false;
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| {
                let (guard, is_unset) = (is_set.lock().unwrap(), |is_set: &bool| !*is_set);
                *match timeout {
                    None => signal.wait_while(guard, is_unset),
                    Some(timeout) => signal.wait_while_for(guard, timeout, is_unset),
                }
            });
            // Spin until the thread has started waiting.
            while !wake() {
                std::thread::yield_now();
            }
            *is_set.lock().unwrap() = true;
            wake();
            assert!(waiting.join().unwrap());
        });
        assert!(!wake());
    }
    // Neither call blocks: the first condition is already false, and the second timeout is zero.
    assert!(*signal.wait_while(is_set.lock().unwrap(), |is_set| !*is_set));
    assert!(*signal.wait_while_for(is_set.lock().unwrap(), Duration::ZERO, |is_set| *is_set));
}
