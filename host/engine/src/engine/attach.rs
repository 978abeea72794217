//! Attaches clients to the standard streams of containers.

use std::io;
use std::os::fd::OwnedFd;

use tokio::sync::oneshot;

use super::{Container, Engine, EngineError, disk_error};
use crate::container::attached_streams::{AttachedStreams, attach_at};
use crate::container::state::ContainerState;
use crate::sys;

impl Container {
    fn socket(&self) -> std::path::PathBuf {
        self.dirs.run.join("io.sock")
    }

    /// Creates the socket through which clients attach to a process that is about to start, and
    /// connects the clients that are already waiting.
    pub(super) fn listen_for_clients(&self) -> io::Result<OwnedFd> {
        let (listener, path) = (sys::listen(&self.socket())?, self.socket());
        for waiting in self.waiting.lock().expect("no thread panics while holding the lock").drain(..) {
            // Sending fails if the client has disconnected in the meantime.
            drop(waiting.send(attach_at(&path)?));
        }
        Ok(listener.into())
    }
}

impl Engine {
    /// Attaches to a container, immediately if it is running and otherwise at its next start.
    pub fn attach(&self, name: &str) -> Result<oneshot::Receiver<AttachedStreams>, EngineError> {
        let container = self.find(name)?;
        self.emit_event_for_container(&container, "attach", &[]);
        let (ready, attachment) = oneshot::channel();
        let mut waiting = container.waiting.lock().expect("no thread panics while holding the lock");
        if matches!(container.state(), ContainerState::Running(_)) {
            let operation = format!("attaching to container {}", container.id);
            drop(ready.send(attach_at(&container.socket()).map_err(disk_error(operation))?));
        } else {
            waiting.retain(|other| !other.is_closed());
            waiting.push(ready);
        }
        drop(waiting);
        Ok(attachment)
    }

    /// Changes the size of a container's terminal.
    pub async fn resize(&self, name: &str, rows: u16, columns: u16) -> Result<(), EngineError> {
        let container = self.find(name)?;
        container.require_running()?;
        let operation = format!("resizing the terminal of container {}", container.id);
        match attach_at(&container.socket()) {
            Ok(mut attachment) => attachment.input.resize(rows, columns).await.map_err(disk_error(operation))?,
            Err(error) => return Err(disk_error(operation)(error)),
        }
        self.emit_event_for_container(
            &container,
            "resize",
            &[("height", rows.to_string()), ("width", columns.to_string())],
        );
        Ok(())
    }
}
