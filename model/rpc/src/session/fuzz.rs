//! Fuzz target for the byte stream between a worker and a manager.

use std::fmt::Debug;

use super::*;
use crate::grpc::{ManagerMessage, WorkerMessage};

const LEN_MAX: usize = 4096;

/// Decodes a stream that arrives in chunks of `chunk_len` bytes. Stops at the first error.
fn decode<M: Message + Default>(stream: &[u8], chunk_len: usize) -> (Vec<M>, bool) {
    let mut decoder = MessageDecoder::<M> { len_max: LEN_MAX, message: PhantomData };
    let (mut received, mut messages) = (BytesMut::new(), Vec::new());
    for chunk in stream.chunks(chunk_len) {
        received.extend_from_slice(chunk);
        loop {
            match decoder.decode(&mut received) {
                Ok(Some(message)) => messages.push(message),
                Ok(None) => break,
                Err(_) => return (messages, false),
            }
        }
        assert!(received.len() < PREFIX_LEN + LEN_MAX, "{} bytes are held", received.len());
    }
    (messages, true)
}

fn check<M: Message + Default + Clone + Debug + PartialEq>(stream: &[u8]) {
    let (messages, is_intact) = decode::<M>(stream, stream.len().max(1));
    assert_eq!(decode::<M>(stream, 1), (messages.clone(), is_intact));
    for message in messages {
        assert_eq!(M::decode(message.encode_to_vec().as_slice()), Ok(message));
    }
}

#[test]
fn fuzz_sessions() {
    bolero::check!().with_iterations(2_000).for_each(|stream: &[u8]| {
        check::<WorkerMessage>(stream);
        check::<ManagerMessage>(stream);
    });
}
