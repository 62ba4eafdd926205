//! Finds the name that a client meant.

/// Names that mean the same on different routes or in other queues, in the form of [`plain`]. A name can be in several
/// rows, and the first row with a name that is known in its place applies.
const SYNONYMS: &[&str] = &[
    "consumergroup group cg groupid groupname consumergroupid consumergroupname consumer consumername subscription \
     subscriptionname subscriptionid durable durablename",
    "transactionid txn txid txnid id messageid msgid jobid dedupid dedupkey dedupeid dedupekey deduplicationkey deduplicationid messagededuplicationid \
     idempotencykey uniquekey uniqueid dedup dedupe singletonkey taskid eventid requestid uuid",
    "partition partitionid partitionname partitionkey key orderingkey routingkey groupkey messagegroupid groupid group \
     sessionid messagekey shardkey shardingkey",
    "queue queuename topic subject channel",
    "payload data body messagebody message content value",
    "headers attributes messageattributes metadata meta properties",
    "items messages entries records jobs",
    "acknowledgments acks items messages",
    "batch limit max count size batchsize pagesize perpage maxmessages maxnumberofmessages prefetch",
    "partitions maxpartitions",
    "leaseseconds seconds lease leasetime leaseduration visibilitytimeout ackwait ackdeadlineseconds lockduration",
    "seconds ttl ttlseconds duration timeout extend extendseconds extendby secs sec ms millis minutes",
    "timeout timeoutms timeoutmillis waitms waitseconds waittimeseconds maxwaitms",
    "wait longpoll block",
    "autoack noack ack",
    "subscriptionmode mode autooffsetreset deliverpolicy",
    "subscriptionfrom from since start startfrom starttime",
    "delayms retryafterms delay delayseconds retryafter retrydelay retrydelayms retryin backoff visibilitytimeout",
    "at runat deliverat scheduledat notbefore eta",
    "error reason errormessage",
    "status state result outcome success",
    "leaseid lease receipt receipthandle ackid",
    "timerkey key",
    "namespace ns",
    "from since start starttime",
    "to until end endtime before",
    "after cursor nextafter pagetoken",
    "offset skip page",
    "prefix keyprefix startswith",
];

/// The units that can end the name of a duration.
const UNITS: &str = "milliseconds millis msec ms seconds secs sec minutes mins hours";

/// One word of each list makes a name for the time of a delivery, such as `processAt` or `run_after`.
const DELIVERY_WORDS: &str = "run process execute perform start deliver delivery send publish enqueue fire due available visible schedule scheduled scheduledenqueue";
const TIME_WORDS: &str = "at after for in on from time date attime timestamp";

/// A name in lower case and without separators.
fn plain(name: &str) -> String {
    name.chars()
        .filter(|c| !matches!(c, '_' | '-' | '.' | ' ' | '[' | ']'))
        .map(|c| c.to_ascii_lowercase())
        .collect()
}

/// Whether two names differ only in case and separators.
pub(super) fn is_same(one: &str, other: &str) -> bool {
    plain(one) == plain(other)
}

/// Whether a name is among those that `row` lists in plain form. A final `*` stands for any ending.
pub(super) fn is_in(row: &str, name: &str) -> bool {
    let name = plain(name);
    row.split(' ')
        .any(|listed| listed.strip_suffix('*').map_or(listed == name, |start| name.starts_with(start)))
}

/// Whether a name asks for a later delivery.
pub(super) fn is_delay(name: &str) -> bool {
    let name = plain(name);
    let mut endings = DELIVERY_WORDS.split(' ').filter_map(|word| name.strip_prefix(word));
    name.contains("delay")
        || is_in(
            "at in when after eta notbefore countdown* defer* postpone* schedule scheduled visibilitytimeout*",
            &name,
        )
        || endings.any(|ending| is_in(TIME_WORDS, ending))
}

/// The known name that means the same as `name` without its unit, such as `leaseSeconds` for `leaseMillis`.
pub(super) fn in_other_unit<'a>(name: &str, known: &[&'a str]) -> Option<&'a str> {
    let name = plain(name);
    equivalent(UNITS.split(' ').find_map(|unit| name.strip_suffix(unit))?, known)
}

/// Whether a name means something on some route or in another queue.
pub(super) fn is_usual(name: &str) -> bool {
    SYNONYMS.iter().any(|row| is_in(row, name))
}

/// The known name that differs from `name` only in case and separators, or has the same meaning.
pub(super) fn equivalent<'a>(name: &str, known: &[&'a str]) -> Option<&'a str> {
    known.iter().copied().find(|known| is_same(known, name)).or_else(|| {
        let mut rows = SYNONYMS.iter().filter(|row| is_in(row, name));
        rows.find_map(|row| known.iter().copied().find(|known| is_in(row, known)))
    })
}

/// The known name of which `name` is probably a misspelling or the plural. Short names must be closer than long ones.
pub(super) fn closest<'a>(name: &str, known: &[&'a str]) -> Option<&'a str> {
    let name = plain(name);
    let distance = |known: &str| {
        let known = plain(known);
        let allowed = (name.len().max(known.len()) / 4).min(2);
        let is_near = name.len().abs_diff(known.len()) <= allowed;
        is_near.then(|| strsim::osa_distance(&name, &known)).filter(|distance| *distance <= allowed)
    };
    known.iter().filter_map(|known| Some((distance(known)?, *known))).min().map(|(_, known)| known)
}
