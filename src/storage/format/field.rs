//! The encoding of the fields of attributes and partition tables.

use super::DecodeError;
use super::delta::StartPolicy;
use super::envelope::KeyId;
use super::wire::{FieldReader, put_varint};
use crate::types::{Epoch, FileNumber, GroupId, LogTime, Offset, PartitionId, QueueId, WallTime};

/// A value that can be a field of a record. Numbers are varints, and a collection starts with its length.
pub(super) trait Field: Sized {
    fn put(&self, out: &mut Vec<u8>);
    fn get(reader: &mut FieldReader<'_>) -> Result<Self, DecodeError>;
}

/// Implements `Field` for a type by converting it to and from another type that implements `Field`.
macro_rules! converted {
    ($($type:ty as $other:ty: $to:expr, $from:expr;)*) => {$(
        impl Field for $type {
            fn put(&self, out: &mut Vec<u8>) {
                let convert: fn($type) -> $other = $to;
                convert(*self).put(out);
            }

            fn get(reader: &mut FieldReader<'_>) -> Result<$type, DecodeError> {
                <$other>::get(reader).map($from)
            }
        }
    )*};
}

converted! {
    bool as u64: u64::from, |number| number != 0;
    PartitionId as u64: |id| id.0, PartitionId;
    QueueId as u64: |id| id.0, QueueId;
    GroupId as u64: |id| id.0, GroupId;
    FileNumber as u64: |number| number.0, FileNumber;
    Offset as u64: |offset| offset.0, Offset;
    WallTime as u64: |time| time.0, WallTime;
    Epoch as u64: |epoch| epoch.0, Epoch;
    LogTime as u64: |time| time.0, LogTime;
    KeyId as u64: |key| u32::from_le_bytes(key.0).into(), |number| KeyId((number as u32).to_le_bytes());
    StartPolicy as Option<WallTime>:
        |start| if let StartPolicy::From(time) = start { Some(time) } else { None },
        |time| time.map_or(StartPolicy::All, StartPolicy::From);
}

impl Field for u64 {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, *self);
    }

    fn get(reader: &mut FieldReader<'_>) -> Result<u64, DecodeError> {
        reader.varint()
    }
}

impl<T: Field> Field for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        self.iter().for_each(|value| value.put(out));
    }

    fn get(reader: &mut FieldReader<'_>) -> Result<Option<T>, DecodeError> {
        bool::get(reader)?.then(|| T::get(reader)).transpose()
    }
}

impl<T: Field> Field for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.len() as u64);
        self.iter().for_each(|item| item.put(out));
    }

    fn get(reader: &mut FieldReader<'_>) -> Result<Vec<T>, DecodeError> {
        (0..reader.varint_len()?).map(|_| T::get(reader)).collect()
    }
}
