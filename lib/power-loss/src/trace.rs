//! A parser for the output of `strace -f -xx`.

use std::collections::BTreeMap;

/// The recorded system calls.
pub(crate) const CALLS: &str = "open,openat,openat2,creat,close,dup,lseek,write,pwrite64,writev,ftruncate,fallocate,\
    fsync,fdatasync,syncfs,sync,rename,renameat,renameat2,unlink,unlinkat,mkdir,mkdirat,rmdir,link,linkat,symlink,symlinkat";

/// The start or the successful end of a system call.
#[derive(Debug, PartialEq)]
pub(crate) enum Event {
    /// Only emitted if `strace` reported another thread's call before this one ended.
    Begin(Call),
    End(Call),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Call {
    pub(crate) thread: String,
    pub(crate) name: String,
    arguments: Vec<String>,
    /// The return value, or 0 if the call has not ended.
    pub(crate) result: i64,
}

impl Call {
    /// Returns a numeric argument.
    pub(crate) fn number(&self, index: usize) -> i64 {
        self.arguments.get(index).and_then(|text| text.parse().ok()).unwrap_or(-1)
    }

    /// Returns an argument as written by `strace`, such as `O_RDWR|O_CREAT`.
    pub(crate) fn text(&self, index: usize) -> &str {
        self.arguments.get(index).map_or("", String::as_str)
    }

    /// Returns the bytes of a string argument, or of a list of buffers.
    pub(crate) fn bytes(&self, index: usize) -> Vec<u8> {
        let quoted = self.arguments[index..].iter().flat_map(|text| text.split('"').skip(1).step_by(2));
        let is_list = self.text(index).starts_with('[');
        quoted.take(if is_list { usize::MAX } else { 1 }).flat_map(unescape).collect()
    }
}

/// Decodes a string in the format `\x41\x42`.
fn unescape(text: &str) -> Vec<u8> {
    let hex = |code: &str| u8::from_str_radix(code, 16).expect("strace -xx writes two hexadecimal digits");
    text.split("\\x").skip(1).map(hex).collect()
}

/// Parses a trace. Omits calls that failed.
pub(crate) fn parse(text: &str) -> Vec<Event> {
    let mut events = Vec::new();
    let mut unfinished = BTreeMap::new();
    for line in text.lines() {
        let Some((thread, rest)) = line.split_once(' ') else { continue };
        let rest = rest.trim_start();
        let whole = if let Some(begun) = rest.strip_suffix(" <unfinished ...>") {
            unfinished.insert(thread, begun);
            if let Some(call) = parse_call(thread, begun, 0) {
                events.push(Event::Begin(call));
            }
            continue;
        } else if let Some(resumed) = rest.strip_prefix("<... ") {
            let Some((begun, (_, end))) = unfinished.remove(thread).zip(resumed.split_once(" resumed>")) else {
                continue;
            };
            format!("{begun}{end}")
        } else {
            rest.to_owned()
        };
        let Some((call, result)) = whole.rsplit_once(" = ") else { continue };
        let result = result.split(' ').next().and_then(|number| number.parse().ok()).unwrap_or(-1);
        if result >= 0 {
            events.extend(parse_call(thread, call, result).map(Event::End));
        }
    }
    events
}

/// Parses `name(argument, argument)`. The closing parenthesis is missing if the call has not ended.
fn parse_call(thread: &str, text: &str, result: i64) -> Option<Call> {
    let (name, arguments) = text.split_once('(')?;
    // Strings contain no commas, as all their characters are escaped.
    let arguments = arguments.trim_end().trim_end_matches(')').split(", ").map(str::to_owned).collect();
    Some(Call { thread: thread.to_owned(), name: name.to_owned(), arguments, result })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_calls_are_merged_and_failed_calls_are_skipped() {
        let events = parse(concat!(
            "7 pwrite64(3, \"\\x41\\x42\", 2, 512 <unfinished ...>\n",
            "8 writev(4, [{iov_base=\"\\x43\", iov_len=1}, {iov_base=\"\\x44\", iov_len=1}], 2) = 2\n",
            "8 openat(AT_FDCWD, \"\\x2f\", O_RDONLY) = -1 ENOENT (No such file or directory)\n",
            "7 <... pwrite64 resumed>) = 2\n",
            "7 +++ exited with 0 +++\n",
        ));
        let [Event::Begin(begun), Event::End(list), Event::End(write)] = events.as_slice() else {
            panic!("{events:?}")
        };
        assert_eq!((begun.name.as_str(), begun.number(3)), ("pwrite64", 512));
        assert_eq!(list.bytes(1), b"CD");
        assert_eq!((write.number(0), write.bytes(1), write.number(3), write.result), (3, b"AB".to_vec(), 512, 2));
    }
}
