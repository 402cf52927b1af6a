//! Tests that datagrams respect the size limit and the linger time.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use super::fake::TIMEOUT;
use crate::wire::{Decoder, Frame};
use crate::{Error, Message, UdpOptions, UdpPublisher};

const NEVER: Duration = Duration::from_secs(3600);

fn receiver() -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

fn publisher(to: &UdpSocket, datagram_bytes: usize, linger: Duration) -> UdpPublisher {
    let address = to.local_addr().unwrap().to_string();
    UdpPublisher::with_options(&address, UdpOptions { datagram_bytes, linger }).unwrap()
}

fn receive(socket: &UdpSocket) -> (usize, Vec<Frame>) {
    let mut datagram = vec![0; 1 << 16];
    let count = socket.recv(&mut datagram).unwrap();
    (count, Decoder::default().feed(&datagram[..count]).unwrap())
}

#[test]
fn datagrams_are_filled_up_to_the_limit() {
    let socket = receiver();
    let publisher = publisher(&socket, 200, NEVER);
    for number in 0..10_u64 {
        publisher.publish(Message::new("t", &number.to_be_bytes())).unwrap();
    }
    drop(publisher);
    // Each frame is 40 bytes, so exactly five fit in a datagram.
    let mut frames = Vec::new();
    for _ in 0..2 {
        let (count, packed) = receive(&socket);
        assert_eq!((count, packed.len()), (200, 5));
        frames.extend(packed);
    }
    for (number, frame) in (0..10_u64).zip(&frames) {
        let number = number.to_be_bytes();
        assert_eq!((&frame.payload[..], &frame.id.unwrap()[8..]), (&number[..], &number[..]));
    }
}

#[test]
fn a_large_frame_gets_its_own_datagram() {
    let socket = receiver();
    let publisher = publisher(&socket, 200, NEVER);
    for size in [1, 5000, 1] {
        publisher.publish(Message::new("t", &vec![0; size])).unwrap();
    }
    assert!(matches!(publisher.publish(Message::new("t", &vec![0; 65_507])), Err(Error::Usage(_))));
    drop(publisher);
    for size in [1, 5000, 1] {
        let (_, packed) = receive(&socket);
        assert_eq!(packed.iter().map(|frame| frame.payload.len()).collect::<Vec<_>>(), [size]);
    }
}

#[test]
fn datagrams_are_sent_on_flush_or_after_linger() {
    let socket = receiver();
    let lingering = publisher(&socket, 1000, NEVER);
    lingering.publish(Message::new("t", "1")).unwrap();
    lingering.flush().unwrap();
    assert_eq!(receive(&socket).1.len(), 1);
    let linger = Duration::from_millis(20);
    let prompt = publisher(&socket, 1000, linger);
    let begun = Instant::now();
    prompt.publish(Message::new("t", "1")).unwrap();
    prompt.publish(Message::new("t", "2")).unwrap();
    let were_together = begun.elapsed() < linger;
    let first = receive(&socket).1.len();
    assert!(begun.elapsed() >= linger);
    // If the test stalls between the two events, the first is sent on its own.
    assert!(first == 2 || (!were_together && receive(&socket).1.len() == 1), "{first} events in the first datagram");
    prompt.publish(Message::new("t", "3")).unwrap();
    assert_eq!(receive(&socket).1.len(), 1);
}

#[test]
fn a_closed_port_does_not_affect_later_datagrams() {
    let socket = receiver();
    let publisher = publisher(&socket, 1000, NEVER);
    let address = socket.local_addr().unwrap();
    drop(socket);
    publisher.publish(Message::new("t", "lost")).unwrap();
    publisher.flush().unwrap();
    let socket = UdpSocket::bind(address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    publisher.publish(Message::new("t", "heard")).unwrap();
    publisher.flush().unwrap();
    assert_eq!(receive(&socket).1[0].payload, b"heard");
}
