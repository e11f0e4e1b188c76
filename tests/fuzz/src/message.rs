//! Generates and changes protobuf messages through reflection, so that new fields and methods are covered without
//! being listed.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage, Value};

use crate::Fuzzer;

/// Messages are generated to this depth, because some are recursive.
const DEPTH_MAX: usize = 5;
/// The latest valid `Timestamp`, at the end of the year 9999.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// Valid values by field name, such as the IDs of existing runs for `run`. Without them, nearly every request would
/// be rejected by its first check.
pub type Hints = BTreeMap<&'static str, Vec<Value>>;

/// Returns a message whose fields have hinted or extreme values, or are not set.
pub fn generate(fuzzer: &mut Fuzzer, descriptor: &MessageDescriptor, hints: &Hints) -> DynamicMessage {
    Generator { fuzzer, hints, depth: 0 }.message(descriptor)
}

/// Changes one field, at any depth.
pub fn mutate(fuzzer: &mut Fuzzer, message: &mut DynamicMessage) {
    let hints = Hints::new();

    // Counts down to the chosen field. It then wraps around, so no later field matches.
    let mut chosen = fuzzer.below(count_fields(message));
    visit_fields(message, &mut |message, field| {
        if chosen == 0 {
            Generator { fuzzer, hints: &hints, depth: 0 }.change(message, field);
        }
        chosen = chosen.wrapping_sub(1);
    });
}

fn count_fields(message: &mut DynamicMessage) -> usize {
    let mut count = 0;
    visit_fields(message, &mut |_, _| count += 1);
    count
}

/// Visits every field, set or not, of the message and of the messages in it. A time counts as one field.
fn visit_fields(message: &mut DynamicMessage, visit: &mut dyn FnMut(&mut DynamicMessage, &FieldDescriptor)) {
    if is_time(&message.descriptor()) {
        return;
    }

    for field in message.descriptor().fields() {
        if message.has_field(&field) {
            let values = match message.get_field_mut(&field) {
                Value::List(items) => items.as_mut_slice(),
                value => std::slice::from_mut(value),
            };
            values.iter_mut().filter_map(Value::as_message_mut).for_each(|inner| visit_fields(inner, visit));
        }
        visit(message, &field);
    }
}

struct Generator<'a> {
    fuzzer: &'a mut Fuzzer,
    hints: &'a Hints,
    depth: usize,
}

impl Generator<'_> {
    fn message(&mut self, descriptor: &MessageDescriptor) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        if self.depth == DEPTH_MAX {
            return message;
        }
        self.depth += 1;
        for field in descriptor.fields() {
            let hints = self.hints.get(field.name()).into_iter().flatten();
            let hint = self.fuzzer.pick(hints.filter(|hint| hint.is_valid_for_field(&field)));
            match hint {
                Some(hint) if !self.fuzzer.one_in(12) => message.set_field(&field, hint.clone()),
                // An empty string usually means the default, while a generated one is usually rejected.
                _ if self.fuzzer.one_in(if field.kind() == Kind::String { 5 } else { 2 }) => {
                    message.set_field(&field, self.field(&field));
                }
                _ => {}
            }
        }
        self.depth -= 1;
        message
    }

    /// Clears the field, adds an item to its list, changes a value in its map, or replaces it.
    fn change(&mut self, message: &mut DynamicMessage, field: &FieldDescriptor) {
        if self.fuzzer.one_in(8) {
            return message.clear_field(field);
        }
        match message.get_field(field).into_owned() {
            Value::List(mut items) if !items.is_empty() => {
                let index = self.fuzzer.below(items.len());
                let item =
                    if self.fuzzer.one_in(2) { items[index].clone() } else { self.single(&field.kind()) };
                items.insert(index, item);
                message.set_field(field, Value::List(items));
            }
            Value::Map(entries) if !entries.is_empty() => {
                // Sort the keys, because a hash map's order would keep a seed from being replayed.
                let mut keys = Vec::from_iter(entries.keys().cloned());
                keys.sort();
                let changed = self.fuzzer.pick(keys).zip(map_fields(field));
                let changed = changed.map(|(key, [_, value])| (key, self.single(&value.kind())));
                message.set_field(field, Value::Map(entries.into_iter().chain(changed).collect()));
            }
            _ => message.set_field(field, self.field(field)),
        }
    }

    fn field(&mut self, field: &FieldDescriptor) -> Value {
        let count = 1 + self.fuzzer.below(3);
        if let Some([key, value]) = map_fields(field) {
            let mut entry = || Some((self.single(&key.kind()).into_map_key()?, self.single(&value.kind())));
            Value::Map((0..count).filter_map(|_| entry()).collect::<HashMap<_, _>>())
        } else if field.is_list() {
            Value::List((0..count).map(|_| self.single(&field.kind())).collect())
        } else {
            self.single(&field.kind())
        }
    }

    fn single(&mut self, kind: &Kind) -> Value {
        let fuzzer = &mut *self.fuzzer;
        match kind {
            Kind::Double if fuzzer.one_in(2) => Value::F64(f64::from(fuzzer.number32())),
            Kind::Double => Value::F64(f64::from_bits(fuzzer.number())),
            Kind::Float => Value::F32(f32::from_bits(fuzzer.number32())),
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Value::I32(fuzzer.number32().cast_signed()),
            Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Value::I64(fuzzer.number().cast_signed()),
            Kind::Uint32 | Kind::Fixed32 => Value::U32(fuzzer.number32()),
            Kind::Uint64 | Kind::Fixed64 => Value::U64(fuzzer.number()),
            Kind::Bool => Value::Bool(fuzzer.one_in(2)),
            Kind::String => Value::String(fuzzer.text()),
            Kind::Bytes => Value::Bytes(fuzzer.text().into()),
            Kind::Enum(descriptor) => {
                // `i32::MAX` stands for a value that the enum does not define.
                let numbers = descriptor.values().map(|value| value.number()).chain([i32::MAX]);
                Value::EnumNumber(fuzzer.pick(numbers).unwrap_or_default())
            }
            // Arbitrary seconds and nanoseconds are nearly always rejected by the first check.
            Kind::Message(descriptor) if is_time(descriptor) && !fuzzer.one_in(8) => {
                Value::Message(time(descriptor, fuzzer.number()))
            }
            Kind::Message(descriptor) => Value::Message(self.message(descriptor)),
        }
    }
}

fn is_time(descriptor: &MessageDescriptor) -> bool {
    matches!(descriptor.full_name(), "google.protobuf.Timestamp" | "google.protobuf.Duration")
}

/// Returns a `Timestamp` or `Duration` that is valid as either.
fn time(descriptor: &MessageDescriptor, millis: u64) -> DynamicMessage {
    let span = Duration::from_millis(millis.min(TIME_MS_MAX));
    let mut message = DynamicMessage::new(descriptor.clone());
    message.set_field_by_name("seconds", Value::I64(span.as_secs().cast_signed()));
    message.set_field_by_name("nanos", Value::I32(span.subsec_nanos().cast_signed()));
    message
}

/// Returns the key and the value field of a map.
fn map_fields(field: &FieldDescriptor) -> Option<[FieldDescriptor; 2]> {
    if !field.is_map() {
        return None;
    }

    let kind = field.kind();
    let entry = kind.as_message()?;
    Some([entry.map_entry_key_field(), entry.map_entry_value_field()])
}
