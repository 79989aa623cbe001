//! The handshake and TLS on a blocking socket, for benchmarks and tests that make frames by hand.

use crate::handshake::{
    CallerIdentity, ClientHandshake, HANDSHAKE_BYTES_MAX, HandshakeError, ListenerAuth,
};
use crate::socket::lock_tls;
use crate::tls::Tls;
use ebb_dataplane_protocol::auth::HelloRequest;
use std::io::{self, BufRead, BufReader, IoSlice, Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};

/// A blocking connection that has completed the handshake, and encrypts if the handshake said so.
#[derive(Debug)]
pub struct BlockingConnection {
    socket: BufReader<TcpStream>,
    tls: Option<Arc<Mutex<Tls>>>,
}

/// Sends `output`, and returns the next received bytes of the handshake. The result is empty if the
/// connection has ended.
fn send_then_receive(socket: &mut TcpStream, output: &[u8]) -> Vec<u8> {
    let mut input = vec![0; HANDSHAKE_BYTES_MAX];
    let n = socket.write_all(output).and_then(|()| socket.read(&mut input));
    input.truncate(n.unwrap_or(0));
    input
}

impl BlockingConnection {
    fn new(socket: TcpStream, tls: Option<Tls>) -> Self {
        Self { socket: BufReader::new(socket), tls: tls.map(|tls| Arc::new(Mutex::new(tls))) }
    }

    /// Runs the caller's side of the handshake.
    pub fn connect(
        mut socket: TcpStream,
        identity: &CallerIdentity,
    ) -> Result<Self, HandshakeError> {
        let (Ok(local), Ok(server)) = (socket.local_addr(), socket.peer_addr()) else {
            return Err(HandshakeError::Closed);
        };
        let mut handshake = ClientHandshake::new(identity, local, server)?;
        loop {
            let input = send_then_receive(&mut socket, &handshake.take_outgoing_bytes());
            if let Some(hello_reply) = handshake.receive(&input)? {
                return Ok(Self::new(socket, handshake.finish(&hello_reply)));
            }
        }
    }

    /// Runs the server's side of the handshake. If `skips_tls` is set and the caller offers to drop
    /// TLS after the handshake, the connection continues unencrypted.
    pub fn accept(
        mut socket: TcpStream,
        listener_auth: &ListenerAuth,
        skips_tls: bool,
    ) -> Result<(Self, HelloRequest), HandshakeError> {
        let mut handshake = listener_auth.begin_handshake()?;
        loop {
            let input = send_then_receive(&mut socket, &handshake.take_outgoing_bytes());
            if let Some(hello) = handshake.receive(&input)? {
                let (reply, tls) = handshake
                    .accept_hello(skips_tls && hello.plaintext_proposal_addresses.is_some())?;
                socket.write_all(&reply).map_err(|_| HandshakeError::Closed)?;
                return Ok((Self::new(socket, tls), hello));
            }
        }
    }

    /// Returns the underlying TCP socket.
    pub fn socket(&self) -> &TcpStream {
        self.socket.get_ref()
    }

    /// Returns a second handle to the connection, so that one thread can read while another writes.
    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(Self { socket: BufReader::new(self.socket().try_clone()?), tls: self.tls.clone() })
    }

    /// The plain socket, if the connection continues without TLS. Call this before any read.
    pub fn into_plaintext_socket(self) -> Option<TcpStream> {
        self.tls.is_none().then(|| self.socket.into_inner())
    }
}

impl Read for BlockingConnection {
    fn read(&mut self, mut plain: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &self.tls else { return self.socket.read(plain) };
        let capacity = plain.len();
        loop {
            let mut records = self.socket.buffer();
            lock_tls(tls).decrypt(&mut records, &mut plain)?;
            self.socket.consume(self.socket.buffer().len() - records.len());
            if plain.len() < capacity || capacity == 0 || self.socket.fill_buf()?.is_empty() {
                return Ok(capacity - plain.len());
            }
        }
    }
}

impl Write for BlockingConnection {
    fn write(&mut self, plain: &[u8]) -> io::Result<usize> {
        let Some(tls) = &self.tls else { return self.socket.get_mut().write(plain) };
        let mut records = Vec::new();
        lock_tls(tls).encrypt(&[IoSlice::new(plain)], &mut records)?;
        self.socket.get_mut().write_all(&records).map(|()| plain.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
