//! Fuzz targets for the messages of both sides.

use std::fs;
use std::io::{self, Read as _};

use parking_lot::Mutex;

use crate::protocol::{Listed, Output};
use crate::tests::{Quiet, first_pass, tracked};
use crate::{Channel, Destination, Mode, receive, send};

/// A peer that has sent all its messages, and discards the answers.
pub(crate) struct Recorded(Mutex<io::Cursor<Vec<u8>>>);

impl Recorded {
    /// Returns a peer that has sent `messages`, and then a message with each of `raw`.
    pub(crate) fn new<'a>(messages: &[impl bincode::Encode], raw: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let recorder = Recorder::default();
        let mut output = Output::new(&recorder);
        messages.iter().for_each(|message| output.push(message).unwrap());
        output.flush().unwrap();
        let mut bytes = recorder.0.into_inner();
        for message in raw {
            bytes.extend(u32::try_from(message.len()).unwrap().to_be_bytes());
            bytes.extend(message);
        }
        Self(Mutex::new(io::Cursor::new(bytes)))
    }
}

impl Channel for Recorded {
    fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.lock().read(buffer)
    }

    fn write_all(&self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn abort(&self) {}
}

#[derive(Default)]
struct Recorder(Mutex<Vec<u8>>);

impl Channel for Recorder {
    fn read(&self, _: &mut [u8]) -> io::Result<usize> {
        Ok(0)
    }

    fn write_all(&self, bytes: &[u8]) -> io::Result<()> {
        self.0.lock().extend(bytes);
        Ok(())
    }

    fn abort(&self) {}
}

/// Splits the input of the fuzzer into encoded messages, at each byte 0xff.
fn messages(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes.split(|&byte| byte == 0xff)
}

#[test]
fn fuzz_updates_of_a_sender() {
    bolero::check!().with_iterations(200).for_each(|bytes: &[u8]| {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("target");
        fs::create_dir(&dir).unwrap();
        let sender = Recorded::new(&first_pass(), messages(bytes));
        drop(receive(&sender, &[Destination { copy: tracked(&dir), standby: None }], &Quiet));
        assert_eq!(fs::read_dir(&parent).unwrap().count(), 2, "the copy and its state");
    });
}

#[test]
fn fuzz_listing_of_a_receiver() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("source");
    fs::create_dir_all(dir.join("a")).unwrap();
    fs::write(dir.join("b"), [1; 20_000]).unwrap();
    let dirs = [tracked(&dir)];
    bolero::check!().with_iterations(200).for_each(|bytes: &[u8]| {
        let receiver = Recorded::new(&[Listed::Tree { is_known: false, is_listed: true }], messages(bytes));
        drop(send(&receiver, &dirs, Mode::Live, 0, &Quiet));
    });
}
