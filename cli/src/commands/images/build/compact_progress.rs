//! Shows the progress of a build in a few lines, for `skep up`.
//!
//! Each command that is not cached gets one line. A terminal also shows the current step with its
//! last line of output. The output of a step is only printed if the step fails.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use skep_api_types::progress::Progress;
use skep_api_types::progress::{StepEvent, StepState};

use crate::output::print_line;

/// Maximum length of the output that is kept for each step, in bytes. Older output is dropped.
const OUTPUT_LEN_MAX: usize = 64 << 10;
/// Maximum number of characters of an instruction in the title of its step.
const INSTRUCTION_LEN_MAX: usize = 100;
const TICK_INTERVAL: Duration = Duration::from_millis(100);

static SHOWS_ALL_OUTPUT: AtomicBool = AtomicBool::new(false);

/// Makes builds print the output of each step, for a log.
pub(crate) fn show_all_output() {
    SHOWS_ALL_OUTPUT.store(true, Ordering::Relaxed);
}

/// The display of one build.
pub(crate) struct CompactProgress {
    spinner: ProgressBar,
    started_at: Instant,
    steps: BTreeMap<usize, Step>,
    /// The number of steps so far. A build for several platforms repeats the keys of `steps`.
    started: usize,
    cached: usize,
}

#[derive(Default)]
struct Step {
    /// For example `[2/5] RUN make`.
    title: String,
    output: VecDeque<u8>,
}

impl CompactProgress {
    pub(crate) fn new() -> anyhow::Result<Self> {
        let spinner = ProgressBar::with_draw_target(None, ProgressDrawTarget::stdout());
        let style = ProgressStyle::with_template("{spinner} {elapsed} {wide_msg}")?;
        let spinner = spinner.with_style(style).with_finish(ProgressFinish::AndClear);
        spinner.set_message("sending the build context");
        spinner.enable_steady_tick(TICK_INTERVAL);
        Ok(Self { spinner, started_at: Instant::now(), steps: BTreeMap::new(), started: 0, cached: 0 })
    }

    pub(crate) fn show(&mut self, message: &Progress) -> anyhow::Result<()> {
        self.record(message).map_or(Ok(()), |text| self.spinner.suspend(|| print_line(&text)))
    }

    /// Updates the current step. Returns the text to print permanently, if any.
    fn record(&mut self, message: &Progress) -> Option<String> {
        if !message.status.is_empty() {
            return Some(format!(" => {}", crate::output::escape_controls(&message.status)));
        }
        let Some(StepEvent { number, state }) = &message.step else {
            return message.stream.strip_prefix("[Warning] ").map(|text| format!("warning: {}", text.trim_end()));
        };
        let step = self.steps.entry(*number).or_default();
        match state {
            StepState::Started { instruction, total } => {
                self.started += 1;
                step.output.clear();
                let line = instruction.lines().next().unwrap_or_default();
                step.title = format!("[{number}/{total}] {}", console::truncate_str(line, INSTRUCTION_LEN_MAX, "…"));
                self.spinner.set_message(step.title.clone());
            }
            StepState::Cached => self.cached += 1,
            StepState::Running => return Some(format!(" => {}", step.title)),
            StepState::Output => {
                // The daemon marks the standard error stream with these colours.
                let text = message.stream.replace("\x1b[91m", "").replace("\x1b[0m", "");
                step.output.extend(text.as_bytes());
                if SHOWS_ALL_OUTPUT.load(Ordering::Relaxed)
                    && let Some(end) = step.output.iter().rposition(|&byte| byte == b'\n')
                {
                    let lines = Vec::from_iter(step.output.drain(..=end));
                    return Some(format!("    {}", String::from_utf8_lossy(&lines[..end]).replace('\n', "\n    ")));
                }
                step.output.drain(..step.output.len().saturating_sub(OUTPUT_LEN_MAX));
                if let Some(line) = text.rsplit(['\n', '\r']).find(|line| !line.trim().is_empty()) {
                    self.spinner.set_message(line.replace(char::is_control, " "));
                }
            }
            StepState::Failed => {
                let output = String::from_utf8_lossy(step.output.make_contiguous());
                let lines: String = output.lines().map(|line| format!("\n    {line}")).collect();
                return Some(format!(" => ERROR {}{lines}", step.title));
            }
        }
        None
    }

    /// Replaces the current step with a summary of the successful build.
    pub(crate) fn finish(self) -> anyhow::Result<()> {
        self.spinner.finish_and_clear();
        let seconds = self.started_at.elapsed().as_secs_f32();
        print_line(&format!(" => done in {seconds:.1} s ({})", self.summary()))
    }

    fn summary(&self) -> String {
        let unit = if self.started == 1 { "step" } else { "steps" };
        format!("{} {unit}, {} cached", self.started, self.cached)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_count_once_for_each_platform() {
        let started = || StepState::Started { instruction: "RUN make".to_owned(), total: 1 };
        let mut progress = CompactProgress::new().unwrap();
        for state in [started(), StepState::Cached, started(), StepState::Cached] {
            progress.record(&Progress { step: Some(StepEvent { number: 1, state }), ..Progress::output("") });
        }
        assert_eq!(progress.summary(), "2 steps, 2 cached");
    }

    #[test]
    fn only_the_output_of_a_failed_step_is_printed() {
        let started = |text: &str| StepState::Started { instruction: text.to_owned(), total: 3 };
        let mut progress = CompactProgress::new().unwrap();
        let printed = [
            (1, started("RUN install"), ""),
            (1, StepState::Cached, ""),
            (2, started("RUN make"), ""),
            (2, StepState::Running, ""),
            (2, StepState::Output, "compiling\n"),
            (3, started("RUN test"), ""),
            (3, StepState::Output, "\x1b[91mno such file\n\x1b[0m"),
            (3, StepState::Failed, ""),
        ]
        .into_iter()
        .filter_map(|(number, state, text)| {
            progress.record(&Progress { step: Some(StepEvent { number, state }), ..Progress::output(text) })
        });
        assert_eq!(Vec::from_iter(printed), [" => [2/3] RUN make", " => ERROR [3/3] RUN test\n    no such file"]);
    }
}
