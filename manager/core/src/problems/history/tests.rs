use skep_model::Timestamp;

use super::*;

fn event(kind: EventKind, text: &str, minute: i64) -> HistoryEvent {
    let time = Timestamp::from_nanos(minute * 60_000_000_000);
    let text = text.to_owned();
    HistoryEvent { time, last_time: time, count: 1, kind, text, task: minute.to_string(), ..HistoryEvent::default() }
}

#[test]
fn lists_of_several_managers_fold_into_one_with_each_series_once() {
    let mut all: Vec<_> = [1, 2, 3, 5, 6, 30].map(|minute| event(EventKind::Crash, "exited", minute)).into();
    all.push(event(EventKind::Release, "release", 4));
    // This manager was down at first.
    let late = all.iter().filter(|event| event.task != "1").cloned().collect();
    let replayed = [all.clone(), all.clone()].concat();
    let folded = fold([fold(late), fold(all), fold(replayed)].concat());
    let summary: Vec<_> = folded.iter().map(|event| (event.text.as_str(), event.count, event.task.as_str())).collect();
    assert_eq!(summary, [("exited", 3, "3"), ("release", 1, "4"), ("exited", 2, "6"), ("exited", 1, "30")]);
}
