//! Decodes the items of a batch without recursing into inner batches, and with a limit on their number.
//!
//! An item of [`Op::Batch`] contains an [`Op`], so the format allows a batch inside a batch, to any depth.
//! `apply` refuses such an item, but the leader appends proposals unchecked, so a log can contain one. A
//! derived decoder would recurse and could overflow the stack, on every node and at every start. This decoder
//! skips the contents of an inner batch in a loop, and returns that batch empty.
//!
//! [`VolumeOp::Together`] can contain itself too, and `apply` refuses that whatever the inner one contains.
//! So [`deserialize_together`] uses the same method.
//!
//! It reads the input as a flat series of values. That relies on two properties of postcard: a sequence is
//! its length followed by its elements, and an enum is the number of its variant followed by its fields.

use std::fmt;
use std::marker::PhantomData;

use serde::Deserialize;
use serde::de::value::{EnumAccessDeserializer, U32Deserializer};
use serde::de::{DeserializeSeed, Deserializer, EnumAccess, Error, SeqAccess, VariantAccess, Visitor};

use super::{BATCH_ITEMS_MAX, BatchItem, Op, VolumeOp};

/// The number of the variant [`Op::Batch`].
const BATCH_VARIANT: u32 = 25;
/// The number of the variant [`VolumeOp::Together`].
const TOGETHER_VARIANT: u32 = 22;

pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<BatchItem>, D::Error> {
    // A tuple has no bytes of its own, so the visitor can read as many values as it needs.
    input.deserialize_tuple(usize::MAX, ItemsVisitor)
}

struct ItemsVisitor;

impl<'de> Visitor<'de> for ItemsVisitor {
    type Value = Vec<BatchItem>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the items of a batch")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<Self::Value, A::Error> {
        // The counts come from the input, and may be wrong. But nothing is allocated by them, and each item
        // takes at least one byte, so both loops end with an error when the input ends.
        let count: u64 = required(values.next_element())?;
        let mut items = Vec::new();
        for _ in 0..count {
            let (item, mut nested_left) = next_item(&mut values)?;
            // Reads and drops the items of an inner batch. Each of them may announce more.
            while nested_left > 0 {
                nested_left = (nested_left - 1).saturating_add(next_item(&mut values)?.1);
            }
            // One item above the limit is enough for `apply` to refuse the whole batch.
            if items.len() <= BATCH_ITEMS_MAX {
                items.push(item);
            }
        }
        Ok(items)
    }
}

/// Reads one item. An inner batch is returned empty, with the number of its items, which follow in `values`.
fn next_item<'de, A: SeqAccess<'de>>(values: &mut A) -> Result<(BatchItem, u64), A::Error> {
    let time = required(values.next_element())?;
    let (op, nested_left) = match required(values.next_element())? {
        BATCH_VARIANT => (Op::Batch { items: Vec::new() }, required(values.next_element())?),
        variant => (next_fields(values, variant)?, 0),
    };
    Ok((BatchItem { time, op }, nested_left))
}

pub(super) fn deserialize_together<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<VolumeOp>, D::Error> {
    input.deserialize_tuple(usize::MAX, TogetherVisitor)
}

struct TogetherVisitor;

impl<'de> Visitor<'de> for TogetherVisitor {
    type Value = Vec<VolumeOp>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("combined volume operations")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<Self::Value, A::Error> {
        // A wrong count is harmless: each operation takes at least one byte, so the loops end with the input.
        let count: u64 = required(values.next_element())?;
        let mut ops = Vec::new();
        for _ in 0..count {
            let (op, mut nested_left) = next_volume_op(&mut values)?;
            while nested_left > 0 {
                nested_left = (nested_left - 1).saturating_add(next_volume_op(&mut values)?.1);
            }
            ops.push(op);
        }
        Ok(ops)
    }
}

/// An inner [`VolumeOp::Together`] is returned empty, with the number of its operations, which follow in
/// `values`.
fn next_volume_op<'de, A: SeqAccess<'de>>(values: &mut A) -> Result<(VolumeOp, u64), A::Error> {
    let variant: u32 = required(values.next_element())?;
    if variant == TOGETHER_VARIANT {
        let nested_left = required(values.next_element())?;
        return Ok((VolumeOp::Together(Vec::new()), nested_left));
    }

    Ok((next_fields(values, variant)?, 0))
}

/// Reads the rest of an operation whose variant number was read already.
fn next_fields<'de, T: Deserialize<'de>, A: SeqAccess<'de>>(
    values: &mut A,
    variant: u32,
) -> Result<T, A::Error> {
    required(values.next_element_seed(OpVariant::<T>(variant, PhantomData)))
}

fn required<T, E: Error>(value: Result<Option<T>, E>) -> Result<T, E> {
    value?.ok_or_else(|| E::custom("a list of operations ends early"))
}

/// Decodes an operation whose variant number was read already.
struct OpVariant<T>(u32, PhantomData<T>);

impl<'de, T: Deserialize<'de>> DeserializeSeed<'de> for OpVariant<T> {
    type Value = T;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<T, D::Error> {
        let variant = self.0;
        T::deserialize(EnumAccessDeserializer::new(VariantFields { variant, input }))
    }
}

/// Presents a variant number that was read already, and the input after it, as an enum to the derived decoder
/// of [`Op`] or [`VolumeOp`].
struct VariantFields<D> {
    variant: u32,
    input: D,
}

impl<'de, D: Deserializer<'de>> EnumAccess<'de> for VariantFields<D> {
    type Error = D::Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), D::Error> {
        Ok((
            seed.deserialize(U32Deserializer::<D::Error>::new(self.variant))?,
            self,
        ))
    }
}

impl<'de, D: Deserializer<'de>> VariantAccess<'de> for VariantFields<D> {
    type Error = D::Error;

    fn unit_variant(self) -> Result<(), D::Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, D::Error> {
        seed.deserialize(self.input)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, D::Error> {
        self.input.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.input.deserialize_tuple(fields.len(), visitor)
    }
}

#[cfg(test)]
mod tests;
