//! The progress of a build as BuildKit's clients show it: its steps ("vertexes"), their output, and
//! how much data was transferred.

use std::collections::BTreeMap;
use std::time::SystemTime;

use parking_lot::{Mutex, MutexGuard};
use sha2::{Digest as _, Sha256};
use skep_builder::{BuildEvent, BuildStep};
use skep_buildkit_protocol::{StatusResponse, Timestamp, Vertex, VertexLog, VertexStatus};
use skep_log_drivers::Stream as LogSource;
use tokio::sync::watch;

/// The maximum output of one step in bytes. The rest is dropped.
const LOG_LEN_MAX: usize = 2 << 20;
/// The maximum memory for the output of a whole build in bytes. The rest is dropped.
const LOG_MEMORY_MAX: usize = 128 << 20;
/// The approximate memory that a message needs in addition to the output that it contains.
const MESSAGE_OVERHEAD: usize = 512;
/// The first number for steps that are not in the Dockerfile, such as the context transfer.
/// Dockerfile steps are numbered from 1.
const FIRST_INTERNAL_STEP: usize = usize::MAX / 2;

/// All progress messages of a build. Each reader receives them from the beginning.
pub struct BuildProgress {
    state: Mutex<ProgressState>,
    /// The number of messages so far.
    message_count: watch::Sender<usize>,
}

impl std::fmt::Debug for BuildProgress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Progress").finish_non_exhaustive()
    }
}

#[derive(Default)]
struct ProgressState {
    /// The build's name. It makes the ids of steps unique, as clients may show several builds
    /// together.
    build: String,
    messages: Vec<StatusResponse>,
    is_finished: bool,
    steps: BTreeMap<usize, RunningStep>,
    internal_steps: usize,
    /// The approximate memory of all messages with output, in bytes.
    log_memory: usize,
}

struct RunningStep {
    vertex: Vertex,
    written: usize,
}

/// A step that is not in the Dockerfile, such as the transfer of the build context.
#[derive(Clone, Copy)]
pub(super) struct InternalStep(usize);

impl BuildProgress {
    pub(super) fn new(build: &str) -> Self {
        let state = ProgressState { build: build.to_owned(), ..ProgressState::default() };
        Self { state: Mutex::new(state), message_count: watch::Sender::default() }
    }

    fn change(&self, change: impl FnOnce(&mut ProgressState)) {
        let len = {
            let mut state = self.lock();
            change(&mut state);
            state.messages.len()
        };
        self.message_count.send_replace(len);
    }

    fn lock(&self) -> MutexGuard<'_, ProgressState> {
        self.state.lock()
    }

    /// Marks the build as finished, so that readers stop after the last progress message.
    pub fn end(&self) {
        self.change(|state| state.is_finished = true);
    }

    /// Returns the progress message at index `seen`, waiting for it if necessary. Returns `None` if
    /// the build has ended without further messages.
    pub async fn next(&self, seen: usize) -> Option<StatusResponse> {
        let mut message_count = self.message_count.subscribe();
        loop {
            {
                let state = self.lock();
                if let Some(message) = state.messages.get(seen) {
                    return Some(message.clone());
                }
                if state.is_finished {
                    return None;
                }
            }
            message_count.changed().await.ok()?;
        }
    }

    /// Starts a step that is not in the Dockerfile.
    pub(super) fn begin(&self, name: &str) -> InternalStep {
        let mut number = 0;
        self.change(|state| {
            state.internal_steps += 1;
            number = FIRST_INTERNAL_STEP + state.internal_steps;
            state.start(number, name.to_owned());
        });
        InternalStep(number)
    }

    /// Reports the progress of a step: the number of transferred bytes, in a line with the text
    /// `line`.
    pub(super) fn update(&self, step: InternalStep, line: &str, bytes: u64, is_done: bool) {
        self.change(|state| {
            let Some(running) = state.steps.get(&step.0) else { return };
            let now = now();
            let status = VertexStatus {
                id: line.to_owned(),
                vertex: running.vertex.digest.clone(),
                name: line.to_owned(),
                current: i64::try_from(bytes).unwrap_or(i64::MAX),
                timestamp: Some(now),
                started: running.vertex.started,
                completed: is_done.then_some(now),
                ..VertexStatus::default()
            };
            state.messages.push(StatusResponse { statuses: vec![status], ..StatusResponse::default() });
        });
    }

    pub(super) fn finish(&self, step: InternalStep, failure: Option<&str>) {
        self.change(|state| state.finish(step.0, failure));
    }

    /// Converts an event of the Dockerfile builder to progress messages for BuildKit clients.
    pub(super) fn record(&self, output: BuildEvent) {
        self.change(|state| match output {
            BuildEvent::Started(step) if step.position.is_some() => state.start(step.number, name(&step)),
            // Steps that change no files are only shown if they fail.
            BuildEvent::Started(step) => state.register(step.number, name(&step)),
            BuildEvent::Cached(number) => {
                if let Some(step) = state.steps.get_mut(&number) {
                    step.vertex.cached = true;
                }
            }
            BuildEvent::Written(number, source, bytes) => state.write(number, source, bytes),
            BuildEvent::Ended(number, _) => state.finish(number, None),
            BuildEvent::Failed(number, reason) => state.finish(number, Some(&reason)),
            BuildEvent::Running(..) | BuildEvent::Text(_) | BuildEvent::Image(_) => {}
        });
    }
}

impl ProgressState {
    fn start(&mut self, number: usize, name: String) {
        self.register(number, name);
        if let Some(step) = self.steps.get_mut(&number) {
            step.vertex.started = Some(now());
            self.messages.push(StatusResponse { vertexes: vec![step.vertex.clone()], ..StatusResponse::default() });
        }
    }

    fn register(&mut self, number: usize, name: String) {
        let digest = format!("sha256:{}", hex::encode(Sha256::digest(format!("{} {number} {name}", self.build))));
        self.steps.insert(number, RunningStep { vertex: Vertex { digest, name, ..Vertex::default() }, written: 0 });
    }

    fn finish(&mut self, number: usize, failure: Option<&str>) {
        let Some(mut step) = self.steps.remove(&number) else { return };
        if step.vertex.started.is_none() {
            let Some(_) = failure else { return };
            step.vertex.started = Some(now());
        }
        step.vertex.completed = Some(now());
        step.vertex.error = failure.unwrap_or_default().to_owned();
        self.messages.push(StatusResponse { vertexes: vec![step.vertex], ..StatusResponse::default() });
    }

    fn write(&mut self, number: usize, source: LogSource, mut bytes: Vec<u8>) {
        let Some(step) = self.steps.get_mut(&number).filter(|step| step.written <= LOG_LEN_MAX) else { return };
        step.written += bytes.len();
        self.log_memory += MESSAGE_OVERHEAD + bytes.len();
        if step.written > LOG_LEN_MAX {
            bytes = format!("\n[output clipped, log limit of {LOG_LEN_MAX} bytes reached]\n").into_bytes();
        } else if self.log_memory > LOG_MEMORY_MAX {
            step.written = usize::MAX;
            bytes = b"\n[output clipped, log limit of the build reached]\n".to_vec();
        }
        let stream = match source {
            LogSource::Stdout => 1,
            LogSource::Stderr => 2,
        };
        let log = VertexLog { vertex: step.vertex.digest.clone(), timestamp: Some(now()), stream, msg: bytes };
        self.messages.push(StatusResponse { logs: vec![log], ..StatusResponse::default() });
    }
}

/// Returns the name of a step, such as `[stage 2/5] RUN make`.
fn name(step: &BuildStep) -> String {
    let position = step.position.map(|(number, count)| format!("{number}/{count}")).unwrap_or_default();
    let stage =
        [step.stage.as_str(), &position].into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ");
    if stage.is_empty() { step.text.clone() } else { format!("[{stage}] {}", step.text) }
}

fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp {
        seconds: i64::try_from(since.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(since.subsec_nanos()).unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(number: usize, text: &str, position: Option<(usize, usize)>) -> BuildEvent {
        BuildEvent::Started(BuildStep { number, total: 3, text: text.into(), stage: "a".into(), position })
    }

    #[tokio::test]
    async fn progress_can_be_read_from_the_beginning() {
        let progress = BuildProgress::new("build");
        progress.record(step(1, "FROM x", Some((1, 2))));
        progress.record(BuildEvent::Ended(1, "key".into()));
        progress.record(step(2, "ENV a=b", None));
        progress.record(BuildEvent::Ended(2, "key".into()));
        progress.record(step(3, "RUN y", Some((2, 2))));
        progress.record(BuildEvent::Written(3, LogSource::Stderr, b"out".to_vec()));
        progress.record(BuildEvent::Written(3, LogSource::Stdout, vec![0; LOG_LEN_MAX]));
        progress.record(BuildEvent::Written(3, LogSource::Stdout, b"more".to_vec()));
        progress.record(BuildEvent::Failed(3, "no".into()));
        progress.end();
        let mut messages = Vec::new();
        while let Some(message) = progress.next(messages.len()).await {
            messages.push(message);
        }
        let vertexes: Vec<_> = messages.iter().flat_map(|message| &message.vertexes).collect();
        let summary: Vec<_> =
            vertexes.iter().map(|v| (v.name.as_str(), v.completed.is_some(), v.error.as_str())).collect();
        let run = "[a 2/2] RUN y";
        assert_eq!(
            summary,
            [("[a 1/2] FROM x", false, ""), ("[a 1/2] FROM x", true, ""), (run, false, ""), (run, true, "no")]
        );
        let logs: Vec<_> = messages.iter().flat_map(|message| &message.logs).collect();
        assert_eq!((logs.len(), logs[0].stream, logs[0].msg.as_slice()), (2, 2, b"out".as_slice()));
        assert!(logs[1].msg.starts_with(b"\n[output clipped"));
        assert_eq!(logs[0].vertex, vertexes[3].digest);
    }

    #[test]
    fn many_small_writes_need_limited_memory() {
        let progress = BuildProgress::new("build");
        progress.record(step(1, "RUN y", Some((1, 1))));
        let limit = LOG_MEMORY_MAX / MESSAGE_OVERHEAD;
        (0..limit + 100).for_each(|_| progress.record(BuildEvent::Written(1, LogSource::Stdout, b"x".to_vec())));
        assert!(progress.lock().messages.len() <= limit);
    }
}
