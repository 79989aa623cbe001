//! The order in which a server works on the handshakes that wait for its processor (R183). No I/O.
//!
//! Servers' and clients' handshakes take turns, so a server waits behind one client at most. The
//! claim to be a server isn't authenticated yet, so it never gets more than every second turn.
//!
//! Among clients, and among servers, the newest handshake is first. Callers give up after a second
//! or a few. If the oldest were first, a long queue would do all its work for callers that have
//! already left, and their retries would keep it long.

use std::collections::VecDeque;

/// Maximum number of clients' handshakes that wait at one port, and likewise of servers'. At the
/// limit the oldest is dropped.
const WAITING_HANDSHAKES_MAX: usize = 4096;

/// Handshakes that wait for their next step.
#[derive(Debug)]
pub struct HandshakeQueue<T> {
    of_servers: VecDeque<T>,
    of_clients: VecDeque<T>,
    was_last_of_server: bool,
}

impl<T> Default for HandshakeQueue<T> {
    fn default() -> Self {
        Self { of_servers: VecDeque::new(), of_clients: VecDeque::new(), was_last_of_server: false }
    }
}

impl<T> HandshakeQueue<T> {
    /// Adds a handshake. `is_server` says whether its caller claims to be a server.
    pub fn push(&mut self, handshake: T, is_server: bool) {
        let queue = if is_server { &mut self.of_servers } else { &mut self.of_clients };
        if queue.len() == WAITING_HANDSHAKES_MAX {
            queue.pop_front();
        }
        queue.push_back(handshake);
    }

    /// Removes the handshake whose turn it is.
    pub fn pop(&mut self) -> Option<T> {
        let is_clients_turn = self.was_last_of_server && !self.of_clients.is_empty();
        self.was_last_of_server = !is_clients_turn && !self.of_servers.is_empty();
        if self.was_last_of_server {
            self.of_servers.pop_back()
        } else {
            self.of_clients.pop_back()
        }
    }

    /// Whether no handshake waits.
    pub fn is_empty(&self) -> bool {
        self.of_servers.is_empty() && self.of_clients.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_and_clients_take_turns_and_the_newest_is_first() {
        let mut queue = HandshakeQueue::default();
        (0..3).for_each(|n| queue.push(-1 - n, true));
        (0..10_000).for_each(|n| queue.push(n, false));
        let order = Vec::from_iter(std::iter::from_fn(|| queue.pop()));
        assert_eq!(order[..7], [-3, 9_999, -2, 9_998, -1, 9_997, 9_996]);
        assert_eq!(order.len(), 3 + WAITING_HANDSHAKES_MAX);
        assert!(queue.is_empty());
    }
}
