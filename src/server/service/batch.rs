//! Turns pushed items into groups per partition: ids minted, transaction ids hashed, entries encoded, repeats found.

use std::borrow::Cow;

use bytes::Bytes;
use comb_broker::config::Limits;
use comb_broker::encryption::{Encryptor, KeyId};
use comb_broker::protocol::{BrokerError, PackedMessages, PushGroup, PushItem};
use comb_broker::queue::push::spare;
use comb_broker::runtime::Handle;
use comb_storage::format::entry::{ENTRY_MIN_BYTES, Entry, TransactionId};
use comb_storage::format::headers::join_headers;
use comb_storage::format::zstd_frame::has_portable_window;
use comb_storage::format::{id_hash, packed};
use comb_storage::types::{DEFAULT_PARTITION, IdHash, MessageId};
use hashbrown::HashMap;

use super::inflight::account::{charge, reserve};
use super::json::text_bytes;
use super::names::check_names;
use super::{Error, headers};

/// Messages are stored as their client packed them when entries would take more by one part in so many.
const PACKED_GAIN: u64 = 8;

/// Maximum space that is reserved for entries on the basis of the first one.
const RESERVED_BYTES_MAX: usize = 64 << 10;

/// The memory of a message apart from its entry and its names: its slots in the lists and tables of the batch as they
/// grow, the storage thread's work on it, its verdict and its element of the response.
const MESSAGE_BYTES: usize = 576;

/// The same for the messages of one partition together.
const GROUP_BYTES: usize = 1024;

/// A name up to this length is not searched for escapes.
const SHORT_NAME_BYTES: usize = 40;

/// An upper bound of what an entry takes beside its texts and its payload, even if it is encrypted.
const ENTRY_BYTES: usize = ENTRY_MIN_BYTES + 128;

/// One message, whatever form it came in.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Item<'a> {
    pub(crate) queue: &'a str,
    /// Empty: the default partition.
    pub(crate) partition: &'a str,
    /// Empty: the text of the message id.
    pub(crate) transaction_id: &'a str,
    /// The client's message id; none: one is minted.
    pub(crate) id: Option<MessageId>,
    pub(crate) trace: Option<u128>,
    /// One JSON document, checked.
    pub(crate) payload: &'a str,
    /// Unchecked JSON, or empty.
    pub(crate) headers: &'a str,
}

/// A zstd frame that holds the messages in front of it, all of one partition, and says nothing else than they do.
#[derive(Clone, Debug)]
pub(crate) struct Frame {
    pub(crate) messages: u32,
    pub(crate) bytes: Bytes,
    pub(crate) inflated_bytes: usize,
}

/// What a binary body is made of.
#[derive(Clone, Debug)]
pub(crate) enum Part<'a> {
    Message(Item<'a>),
    Frame(Frame),
}

/// Where an item of the request went.
#[derive(Clone, Debug)]
pub(crate) struct Place<'a> {
    /// Index of its group.
    pub(crate) group: usize,
    /// Index in the group.
    pub(crate) item: usize,
    /// Queue name as it was sent.
    pub(crate) queue: Cow<'a, str>,
    /// The transaction id that counts.
    pub(crate) transaction_id: TransactionId<'a>,
}

impl Place<'_> {
    /// The same without the body that it points into.
    pub(crate) fn detached(self) -> Place<'static> {
        Place {
            group: self.group,
            item: self.item,
            queue: Cow::Owned(self.queue.into_owned()),
            transaction_id: self.transaction_id.into_owned(),
        }
    }
}

/// The size of the elements of a response that repeat these places. Escapes in short names are not counted.
pub(crate) fn results_bytes(places: &[Place<'_>], fields: usize) -> usize {
    places.iter().map(|place| fields + name_bytes(&place.queue) + name_bytes(&place.transaction_id)).sum()
}

/// The size of a name in a response. Escapes in a short name are not counted.
#[inline]
pub(super) fn name_bytes(name: &str) -> usize {
    if name.len() <= SHORT_NAME_BYTES { name.len() } else { text_bytes(name) }
}

/// Collects the items of one request.
pub(crate) struct PushBatch<'a> {
    handle: &'a Handle,
    limits: &'a Limits,
    encryptor: Encryptor<'a>,
    /// The time that minted ids carry.
    now_us: u64,
    /// The authenticated subject, stored as `producerSub`.
    producer: Option<&'a str>,
    groups: Vec<PushGroup>,
    /// Empty groups whose buffers an earlier request allocated.
    spare: Vec<PushGroup>,
    /// The transaction ids that were sent for each group, and their items. An id that is alone in its group is not there: most
    /// requests bring one message, and need no table.
    seen: HashMap<(usize, IdHash), u32>,
    /// Groups by queue and partition, but for the last one.
    by_name: HashMap<(&'a str, &'a str), usize>,
    last: Option<(&'a str, &'a str, usize)>,
    /// What the queue name of the last group adds to the charge of a message.
    name_bytes: usize,
    /// The number of items for which `reserve` has charged.
    prepaid: usize,
    /// The caller frees the body before the commit copies the entries, and keeps its charge for that copy.
    pub(crate) replaces_body: bool,
    /// The encryptor copies the largest payload.
    largest: usize,
    /// The memory that has been charged for joining headers and a payload.
    scratch: usize,
    /// Where every item went, in request order.
    places: Vec<Place<'a>>,
}

impl<'a> PushBatch<'a> {
    pub(crate) fn new(handle: &'a Handle, limits: &'a Limits) -> PushBatch<'a> {
        PushBatch {
            handle,
            limits,
            producer: handle.caller().and_then(|caller| caller.subject()),
            now_us: handle.ids().wall_us(),
            encryptor: handle.status().encryption.encryptor(),
            groups: Vec::new(),
            spare: Vec::new(),
            seen: HashMap::new(),
            by_name: HashMap::new(),
            last: None,
            name_bytes: 0,
            prepaid: 0,
            replaces_body: false,
            largest: 0,
            scratch: 0,
            places: Vec::new(),
        }
    }

    /// Announces the number of items, so that buffers need not grow.
    pub(crate) fn reserve(&mut self, items: usize) -> Result<(), Error> {
        charge(items.saturating_mul(MESSAGE_BYTES))?;
        self.places.reserve_exact(items);
        self.prepaid = items;
        Ok(())
    }

    /// Adds a part of a binary body; `at` names it in errors.
    ///
    /// # Errors
    /// The item is invalid or too large; the whole batch must be rejected.
    pub(crate) fn take(&mut self, part: Part<'a>, at: std::fmt::Arguments<'_>) -> Result<(), Error> {
        match part {
            Part::Message(item) => self.put(item, at),
            Part::Frame(frame) => {
                self.pack(frame);
                Ok(())
            }
        }
    }

    /// Adds an item; `at` names it in errors.
    ///
    /// # Errors
    /// The item is invalid or too large; the whole batch must be rejected.
    pub(crate) fn put(&mut self, item: Item<'a>, at: std::fmt::Arguments<'_>) -> Result<(), Error> {
        let Item { queue, partition, transaction_id: sent, .. } = item;
        if queue.is_empty() {
            return Err(Error::bad_request(format!("{at}: queue is empty")));
        }
        let partition = if partition.is_empty() { DEFAULT_PARTITION } else { partition };
        let (bytes, limit) = (sent.len(), self.limits.transaction_id_bytes);
        if bytes as u64 > u64::from(limit) {
            return Err(Error::bad_request(format!(
                "{at}: transactionId has {bytes} bytes, the limit is {limit} (limits.transaction_id_bytes)"
            )));
        }
        let index = self.group(queue, partition)?;
        let joined = if item.headers.is_empty() { None } else { self.with_headers(&item, at)? };
        let payload = joined.as_deref().unwrap_or(item.payload.as_bytes());
        let entry_bytes = self.charge(sent, payload.len())?;
        let Some(group) = self.groups.get_mut(index) else { unreachable!("`group` returns an index of it") };
        let id = item.id.unwrap_or_else(|| self.handle.ids().message_id_at(self.now_us));
        let transaction_id = if sent.is_empty() { TransactionId::of_uuid(id.0) } else { sent.into() };
        let hash = id_hash(self.handle.log(), &transaction_id);
        let number = u32::try_from(group.items.len()).unwrap_or(u32::MAX);
        // A client's message id may be there already: clients repeat their requests.
        let minted = sent.is_empty() && item.id.is_none();
        if number == 1 && self.places.len() == 1 {
            // The first two items share a partition, so the others probably do.
            let others = self.places.capacity() - 1;
            group.items.reserve_exact(others);
            let bytes = others.saturating_mul(group.entries.len()).min(RESERVED_BYTES_MAX);
            reserve(&mut group.entries, bytes + ENTRY_BYTES)?;
            self.seen.reserve(if minted { 0 } else { others + 1 });
        }
        if let [first] = group.items.as_slice()
            && !first.minted
        {
            self.seen.insert((index, first.hash), 0);
        }
        let repeat_of = match minted || group.items.is_empty() {
            true => None,
            false => match self.seen.entry((index, hash)) {
                hashbrown::hash_map::Entry::Occupied(first) => Some(*first.get()),
                hashbrown::hash_map::Entry::Vacant(vacant) => {
                    vacant.insert(number);
                    None
                }
            },
        };
        if repeat_of.is_none() {
            let entry = Entry {
                id,
                hash,
                transaction_id: (&*transaction_id).into(),
                trace: item.trace,
                producer: self.producer,
                payload,
            };
            let limit = u64::from(self.limits.atomic_group_bytes);
            if payload.len() as u64 > limit {
                let bytes = (group.entries.len() + entry.encoded_bytes()) as u64;
                return Err(BrokerError::GroupTooLarge { bytes, limit }.into());
            }
            reserve(&mut group.entries, entry_bytes)?;
            let appended = self.encryptor.append(queue, &entry, &mut group.entries);
            appended.map_err(|error| Error::from(error).with("queue", queue))?;
            let bytes = group.entries.len() as u64;
            if bytes > limit {
                return Err(BrokerError::GroupTooLarge { bytes, limit }.into());
            }
        }
        let end =
            u32::try_from(group.entries.len()).expect("bounded by the 32-bit limits.atomic_group_bytes");
        let place =
            Place { group: index, item: group.items.len(), queue: Cow::Borrowed(queue), transaction_id };
        self.places.push(place);
        group.packed = None; // it would hold one message less than the group
        group.items.push(PushItem { id, hash, minted, repeat_of, end });
        Ok(())
    }

    /// The stored form of an item's payload, if it has headers.
    fn with_headers(
        &mut self,
        item: &Item<'_>,
        at: std::fmt::Arguments<'_>,
    ) -> Result<Option<Vec<u8>>, Error> {
        if item.payload.len() > self.limits.atomic_group_bytes as usize {
            return Ok(None); // the caller rejects it
        }
        let scratch = self.scratch.max(headers::scratch_bytes(item.headers.len()) + item.payload.len());
        charge(scratch - std::mem::replace(&mut self.scratch, scratch))?;
        let (headers, mut joined) = (headers::compact(item.headers, at)?, Vec::new());
        if let Some((name, advice)) = headers::foreign(item.headers, item.transaction_id) {
            super::ignored::hint(name, advice);
        }
        if headers.is_empty() {
            return Ok(None);
        }
        join_headers(&headers, item.payload.as_bytes(), &mut joined);
        Ok(Some(joined))
    }

    /// Charges an item, except for the buffer of its group. Returns an upper bound of the size of its entry.
    #[inline]
    fn charge(&mut self, id: &str, payload: usize) -> Result<usize, Error> {
        // A payload that no commit can hold is never copied.
        let payload = if payload <= self.limits.atomic_group_bytes as usize { payload } else { 0 };
        let entry = id.len() + self.producer.map_or(0, str::len) + payload;
        // The commit copies the entry into a buffer that grows by doubling. The id is copied for the result, and the
        // response repeats it with escapes.
        let copy = 2 * entry - if self.replaces_body { payload } else { 0 };
        let mut bytes = copy + self.name_bytes + id.len() + name_bytes(id);
        if self.places.len() >= self.prepaid {
            bytes += MESSAGE_BYTES;
        }
        if payload > self.largest {
            let more = payload - std::mem::replace(&mut self.largest, payload);
            bytes += if self.handle.status().encryption.keys().is_empty() { 0 } else { 3 * more };
        }
        charge(bytes).map(|()| entry + ENTRY_BYTES)
    }

    /// Encodes a push of one message into an empty `buffer`. The batch must be empty, and is so again afterwards.
    ///
    /// # Errors
    /// See [`PushBatch::put`].
    pub(crate) fn single(
        &mut self,
        item: Item<'a>,
        buffer: PushGroup,
    ) -> Result<(PushGroup, TransactionId<'a>), Error> {
        self.spare.push(buffer);
        let result = self.put(item, format_args!("items[0]"));
        self.last = None;
        let encoded = self.groups.pop().zip(self.places.pop());
        result?;
        let (group, place) = encoded.expect("one item makes one group");
        Ok((group, place.transaction_id))
    }

    /// Lets the last group be stored as its client packed it, if that is all of it, every other client can read it, and it
    /// is smaller enough to be worth inflating it later.
    fn pack(&mut self, frame: Frame) {
        if self.producer.is_some() {
            return; // the client's frame does not contain the subject
        }
        let Some(group) = self.last.and_then(|(.., index)| self.groups.get_mut(index)) else { return };
        if KeyId::of_entries(&group.entries).is_some() {
            return; // the client's frame is plaintext
        }
        let is_whole = group.items.len() == frame.messages as usize
            && group.items.iter().all(|item| item.repeat_of.is_none());
        let bytes = packed::head_bytes(frame.messages) + frame.bytes.len() as u64;
        if is_whole
            && has_portable_window(&frame.bytes)
            && bytes + bytes / PACKED_GAIN <= group.entries.len() as u64
        {
            group.packed = PackedMessages::new(&group.items, frame.bytes, frame.inflated_bytes as u64);
        }
    }

    /// Index of the group of a partition; a new one in order of first appearance.
    fn group(&mut self, queue: &'a str, partition: &'a str) -> Result<usize, Error> {
        if let Some((last_queue, last_partition, index)) = self.last
            && last_queue == queue
            && last_partition == partition
        {
            return Ok(index);
        }
        if let Some((queue, partition, index)) = self.last {
            self.by_name.insert((queue, partition), index);
        }
        let index = match self.by_name.get(&(queue, partition)) {
            Some(index) => *index,
            None => {
                super::permissions::check_queue(self.handle.caller(), queue)?;
                check_names(queue, partition, "", self.limits.name_bytes)?;
                charge(GROUP_BYTES + 3 * (queue.len() + partition.len()))?;
                let index = self.groups.len();
                if index + 1 == spare::WIDE {
                    self.spare = spare::take();
                    self.by_name.reserve(self.spare.len());
                    self.groups.reserve(self.spare.len());
                }
                let mut group = self.spare.pop().unwrap_or_default();
                if group.entries.capacity() > 0 {
                    charge(group.entries.capacity())?;
                }
                group.queue.push_str(queue);
                group.partition.push_str(partition);
                self.groups.push(group);
                index
            }
        };
        self.last = Some((queue, partition, index));
        self.name_bytes = queue.len() + name_bytes(queue);
        Ok(index)
    }

    /// The groups and where every item went.
    pub(crate) fn finish(self) -> (Vec<PushGroup>, Vec<Place<'a>>) {
        (self.groups, self.places)
    }
}
