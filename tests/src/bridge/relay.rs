//! A TCP relay on loopback. Tests can cut it to simulate a server outage without restarting the server.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Time for which a slow target or relay pauses after each read.
pub const SLOW_PAUSE: Duration = Duration::from_millis(20);

pub struct Relay {
    pub port: u16,
    /// The open sockets, or `None` while the relay is cut.
    sockets: Arc<Mutex<Option<Vec<TcpStream>>>>,
    is_slow: Arc<AtomicBool>,
}

impl Relay {
    pub fn to(server_port: u16) -> Self {
        Self::observed(server_port, |_| {})
    }

    /// Starts a relay that also passes everything that its clients send to `observe`.
    pub fn observed(server_port: u16, observe: impl Fn(&[u8]) + Clone + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let relay = Self { port, sockets: Arc::new(Mutex::new(Some(Vec::new()))), is_slow: Arc::default() };
        let sockets = relay.sockets.clone();
        let is_slow = relay.is_slow.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Some(sockets) = &mut *sockets.lock().unwrap() else { continue };
                let Ok(server) = TcpStream::connect(("127.0.0.1", server_port)) else { continue };
                for (from, to, observe) in [(&client, &server, Some(observe.clone())), (&server, &client, None)] {
                    let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                    to.set_nodelay(true).unwrap();
                    let is_slow = is_slow.clone();
                    std::thread::spawn(move || {
                        let mut buffer = [0; 8192];
                        while let Ok(count @ 1..) = from.read(&mut buffer)
                            && to.write_all(&buffer[..count]).is_ok()
                        {
                            if let Some(observe) = &observe {
                                observe(&buffer[..count]);
                            }
                            if is_slow.load(Ordering::Relaxed) {
                                std::thread::sleep(SLOW_PAUSE);
                            }
                        }
                        let _ = to.shutdown(Shutdown::Both);
                    });
                }
                sockets.extend([client, server]);
            }
        });
        relay
    }

    pub fn set_slow(&self, is_slow: bool) {
        self.is_slow.store(is_slow, Ordering::Relaxed);
    }

    /// Closes the existing connections, and accepts new ones.
    pub fn disconnect(&self) {
        self.set_cut(false);
    }

    /// Cuts or restores the relay. While it is cut, existing and new connections are closed.
    pub fn set_cut(&self, is_cut: bool) {
        let old = std::mem::replace(&mut *self.sockets.lock().unwrap(), (!is_cut).then(Vec::new));
        old.into_iter().flatten().for_each(|socket| drop(socket.shutdown(Shutdown::Both)));
    }
}
