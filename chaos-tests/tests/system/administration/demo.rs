//! Tests `skep demo`, and the tutorial on its hosts.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{Child, Command};
use std::sync::mpsc::{Receiver, channel};

use nix::pty::{Winsize, openpty};
use regex::Regex;
use skep_chaos_tests::{LIMIT, program, require_root, wait_until};

const COLUMNS: u16 = 100;
const ROWS: u16 = 100;
const PROMPT: &str = "demo1# ";
/// The parts of the output that differ from run to run.
const VARYING: [&str; 7] = [
    // IDs and keys.
    r"\b[0-9a-f]{8,}\b|\b[0-9a-z]{12}\b|\b[0-9a-z]{25,}\b",
    r"\d{4}-\d\d-\d\d\s\d\d:\d\d(:\d\d)?",
    r"[\d.]+\s?(ms|s|seconds?|min|minutes?)\b",
    r"[\d.]+ ?([kKM]i?)?B\b",
    // The scheduler chooses between equal nodes by their IDs.
    r"\bdemo[13]\b|shop_web\.\d",
    r"RemoteAddr: .*",
    // A busy machine can cause an election.
    r"\b(leader|manager)\b",
];

/// The parts of the output that not every run has.
const OPTIONAL: [&str; 2] = [
    // Only a slow machine prints these lines.
    "Waiting for the certificate .*|its last .* failures were within .*",
    // A node measures a new volume in the background, and its size is only shown after that.
    r"\s\([\d.]+[KM]iB\)",
];

/// Only one demo can run on a machine.
fn lock_demo() -> File {
    let file = File::open(program()).unwrap();
    file.lock().unwrap();
    file
}

#[test]
fn demo_runs_its_tour_and_leaves_nothing_behind() {
    require_root!();
    let _lock = lock_demo();
    let output = Command::new(program()).arg("demo").output().unwrap();
    let text = format!("{}\n{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{text}");
    for part in ["shop runs release 1 again", "and 0 of them failed", "the visitor reads \"Order more honey\" again"] {
        assert!(text.contains(part), "{part:?} is missing in:\n{text}");
    }
    for command in ["join-token", "service create", "service scale", "service update", "secret create", "config create"]
    {
        assert!(text.contains(command), "{command:?} is missing in:\n{text}");
    }
    for host in ["demo1", "demo2", "demo3"] {
        for greeting in ["Hello", "Bonjour"] {
            let answer = format!("{host} has /greeting = {greeting}, /run/secrets/password = honeycomb");
            assert!(text.contains(&answer), "{answer:?} is missing in:\n{text}");
        }
    }
    assert!(!Path::new("/run/skep-demo").exists());
}

/// `skep demo shell` on a terminal.
struct Shell {
    process: Child,
    keyboard: File,
    output: Receiver<Vec<u8>>,
}

impl Shell {
    fn open() -> Self {
        let pty = openpty(&Winsize { ws_row: ROWS, ws_col: COLUMNS, ws_xpixel: 0, ws_ypixel: 0 }, None).unwrap();
        let side = || pty.slave.try_clone().unwrap();
        let mut command = Command::new("setsid");
        command.arg("--ctty").arg(program()).args(["demo", "shell"]).env("TERM", "xterm").env("LANG", "C.UTF-8");
        let process = command.stdin(side()).stdout(side()).stderr(side()).spawn().unwrap();

        let keyboard = File::from(pty.master);
        let mut screen = keyboard.try_clone().unwrap();
        let (sender, output) = channel();
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(len @ 1..) = screen.read(&mut buffer) {
                drop(sender.send(buffer[..len].to_vec()));
            }
        });
        let shell = Self { process, keyboard, output };
        shell.read_until_prompt();
        shell
    }

    /// Returns the lines that the terminal shows above the next prompt.
    fn read_until_prompt(&self) -> Vec<String> {
        let mut terminal = vt100::Parser::new(ROWS.try_into().unwrap(), COLUMNS.try_into().unwrap(), 0);
        loop {
            let mut lines: Vec<String> = terminal.screen().rows(0, COLUMNS).collect();
            lines.truncate(usize::from(terminal.screen().cursor_position().0) + 1);
            if lines.pop().is_some_and(|line| line == PROMPT) {
                return lines;
            }
            let bytes = self.output.recv_timeout(2 * LIMIT);
            terminal.process(&bytes.unwrap_or_else(|_| panic!("there is no prompt after:\n{}", lines.join("\n"))));
        }
    }

    /// Runs commands, and returns what they have printed.
    fn run(&mut self, commands: &str) -> String {
        let script = tempfile::NamedTempFile::new().unwrap();
        fs::write(&script, commands).unwrap();
        writeln!(self.keyboard, ". {}", script.path().display()).unwrap();
        // The first line is the one that was typed.
        self.read_until_prompt()[1..].iter().map(|line| format!("{}\n", line.trim_end())).collect()
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let pid = nix::unistd::Pid::from_raw(self.process.id().cast_signed());
        _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGHUP);
        drop(self.process.wait());
    }
}

/// Returns the words of an output, without those that vary.
fn stable_words(text: &str) -> Vec<String> {
    let text = Regex::new(&OPTIONAL.join("|")).unwrap().replace_all(text, "");
    let stable = Regex::new(&VARYING.join("|")).unwrap().replace_all(&text, "#");
    stable.split_whitespace().map(str::to_owned).collect()
}

/// Runs each `sh` block. It must print the `text` block that follows, or nothing.
#[test]
fn tutorial_shows_what_its_commands_print() {
    require_root!();
    let _lock = lock_demo();
    let mut shell = Shell::open();
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/tutorial.md")).unwrap();
    // Prose and blocks take turns.
    let parts: Vec<&str> = page.split("```").collect();
    let mut differences = Vec::new();
    for (index, part) in parts.iter().enumerate() {
        let Some(commands) = part.strip_prefix("sh\n") else { continue };
        let want = parts.get(index + 2).and_then(|block| block.strip_prefix("text\n")).unwrap_or_default();
        match parts[index - 1].trim_end().lines().last() {
            Some("<!-- not run by the test -->") => {}
            Some("<!-- the test waits for this output -->") => {
                wait_until(&format!("{commands} prints\n{want}"), 2 * LIMIT, || {
                    let got = shell.run(commands);
                    (stable_words(&got) == stable_words(want), format!("{got}\n{}", differences.join("\n")))
                })
            }
            _ => {
                let got = shell.run(commands);
                if stable_words(&got) != stable_words(want) {
                    differences.push(format!("$ {commands}{got}"));
                }
            }
        }
    }
    assert!(differences.is_empty(), "the tutorial shows other output for:\n{}", differences.join("\n"));
}
