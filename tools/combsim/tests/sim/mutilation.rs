//! Every region of every kind of file of a data directory, flipped, zeroed, cut off, doubled, swapped and removed.
//!
//! `COMB_MUTILATION` sets how many directories of each kind are taken apart as a whole; without it one region of each sort
//! is hurt in each way, in every other directory, which takes some seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;

use combsim::mutilation::{Case, Ended, Prepared, Rest};

/// What has to be in a directory.
const KINDS: [&str; 11] =
    ["seg", "idx", "wal", "ckpt", "Queue", "Partition", "Group", "Cursor", "lease", "DeadLetter", "Ledger"];

/// The next history from a seed on that leaves such a directory.
fn prepared(from: u64, rest: Rest) -> (u64, Prepared) {
    let has_all = |prepared: &Prepared| {
        let kinds: BTreeSet<String> = prepared.kinds().into_iter().collect();
        KINDS.iter().all(|kind| kinds.contains(*kind))
    };
    let all = (from..from + 2000).map(|seed| (seed, Prepared::new(seed, rest).unwrap()));
    all.into_iter().find(|(_, prepared)| has_all(prepared)).unwrap()
}

/// One case of every other sort; the next directory has the rest.
fn some(cases: Vec<Case>, rest: Rest) -> Vec<Case> {
    let mut sorts: BTreeMap<(String, String), Vec<Case>> = BTreeMap::new();
    for case in cases {
        sorts.entry((case.region.part.clone(), format!("{:?}", case.hurt))).or_default().push(case);
    }
    let sorts = sorts.into_values().enumerate().skip(rest as usize % 2).step_by(2);
    sorts.map(|(index, mut sort)| sort.swap_remove(index % sort.len())).collect()
}

fn mutilate(rest: Rest) -> (BTreeMap<Ended, u64>, Vec<String>) {
    let directories: Option<u64> = std::env::var("COMB_MUTILATION").ok().map(|text| text.parse().unwrap());
    let (mut ends, mut failures) = (BTreeMap::new(), Vec::new());
    // Any would do, but the search takes its time.
    let mut next = 70;
    for _ in 0..directories.unwrap_or(1) {
        let (seed, prepared) = prepared(next, rest);
        println!("{rest:?}: seed {seed}");
        next = seed + 1;
        let cases = prepared.cases();
        let sampled = |cases| testkit::effort::sample(rest as usize / 2, some(cases, rest)).collect();
        for case in if directories.is_some() { cases } else { sampled(cases) } {
            match prepared.judge(&case) {
                Ok(ended) => *ends.entry(ended).or_default() += 1,
                Err(failure) => {
                    println!("{seed} {rest:?} {failure}"); // the whole may take an hour
                    failures.push(format!("{seed} {rest:?} {failure}"));
                }
            }
        }
    }
    (ends, failures)
}

/// Shows what happens in one case, named as a failure names it: `COMB_MUTILATION_CASE="70 Busy Zero bytes 4096 to 8192 of …"`.
#[test]
#[ignore = "for whoever looks into a failure"]
fn one_case() {
    let wanted = std::env::var("COMB_MUTILATION_CASE").unwrap();
    let mut words = wanted.splitn(3, ' ');
    let (seed, rest, case) = (words.next().unwrap(), words.next().unwrap(), words.next().unwrap());
    let rest = Rest::ALL.into_iter().find(|one| format!("{one:?}") == rest).unwrap();
    let prepared = Prepared::new(seed.parse().unwrap(), rest).unwrap();
    let case = prepared.cases().into_iter().find(|one| case.starts_with(&one.to_string())).unwrap();
    let lines = tracing_subscriber::fmt().with_max_level(tracing::Level::DEBUG).without_time();
    lines.with_writer(std::io::stdout).with_ansi(false).init();
    println!("{:?}", prepared.judge(&case));
}

#[test]
fn no_damage_to_any_region_of_any_file_is_silent() {
    let threads = Rest::ALL.map(|rest| (rest, thread::spawn(move || mutilate(rest))));
    let mut failures = Vec::new();
    for (rest, thread) in threads {
        let (ends, failed) = thread.join().unwrap();
        println!("{rest:?}: {ends:?}");
        failures.extend(failed);
    }
    assert!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
}

#[test]
fn no_damage_to_a_compressed_file_is_silent() {
    let prepared = prepared(70, Rest::Stopped).1.compressed().unwrap();
    let mut cases = prepared.cases();
    cases.retain(|case| case.region.part.starts_with("compressed"));
    if std::env::var_os("COMB_MUTILATION").is_none() {
        cases = [some(cases.clone(), Rest::Stopped), some(cases, Rest::Idle)].concat();
    }
    for file in ["compressed segment", "compressed index"] {
        assert!(cases.iter().any(|case| case.region.part.starts_with(file)), "no {file}");
    }
    let ends: BTreeSet<Ended> = cases.iter().map(|case| prepared.judge(case).unwrap()).collect();
    assert!(ends.contains(&Ended::Whole) && ends.contains(&Ended::Refused), "{ends:?}");
}
