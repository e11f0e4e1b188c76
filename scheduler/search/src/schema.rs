//! The index schema. The text of a line is indexed but not stored; the server reads it from the chunk.

use berth_logstore::line::{self, FIELDS, LogLine};
use berth_logstore::results::LineId;
use berth_logstore::text::{self, Words};
use tantivy::schema::{FAST, Field, INDEXED, IndexRecordOption, Schema, TextFieldIndexing, TextOptions};
use tantivy::tokenizer::{Token, TokenStream, Tokenizer};
use tantivy::{Index, TantivyDocument};

/// The columns that hold the fields of a [`LineId`].
pub(crate) const ID: [&str; 5] = ["time", "pack", "start", "end", "number"];
/// The column with the error group in the high 32 bits and the job hash in the low 32 bits. Only errors have
/// a value.
pub(crate) const ERROR: &str = "error";
const WORDS: &str = "words";
/// The capacity that a document reserves in addition to its line's text.
const OTHER_FIELDS_BYTES: usize = 256;

#[derive(Debug, Clone)]
pub(crate) struct Fields {
    pub(crate) schema: Schema,
    pub(crate) words: Field,
    /// The log segment that a line belongs to. Used to delete all lines of a segment.
    pub(crate) segment: Field,
    values: [Field; FIELDS.len()],
    id: [Field; ID.len()],
    error: Field,
}

impl Fields {
    pub(crate) fn new() -> Fields {
        let text = |tokenizer, record| {
            let indexing = TextFieldIndexing::default().set_tokenizer(tokenizer).set_index_option(record);
            TextOptions::default().set_indexing_options(indexing.set_fieldnorms(false))
        };

        let mut schema = Schema::builder();
        Fields {
            words: schema.add_text_field(WORDS, text(WORDS, IndexRecordOption::WithFreqsAndPositions)),
            segment: schema.add_u64_field("of_pack", INDEXED),
            values: FIELDS
                .map(|(_, name)| schema.add_text_field(name, text("raw", IndexRecordOption::Basic))),
            id: ID.map(|name| schema.add_u64_field(name, FAST)),
            error: schema.add_u64_field(ERROR, FAST),
            schema: schema.build(),
        }
    }

    pub(crate) fn of(&self, field: line::Field) -> Field {
        self.values[field as usize]
    }

    pub(crate) fn document(&self, id: LineId, line: &LogLine<'_>) -> TantivyDocument {
        let mut document = TantivyDocument::with_capacity(line.text.len() + OTHER_FIELDS_BYTES);
        document.add_text(self.words, &line.text);
        document.add_u64(self.segment, id.segment.0);
        for (field, _) in FIELDS {
            if let Some(value) = line.value(field) {
                document.add_text(self.of(field), value);
            }
        }

        let numbers = [id.time_ms, id.segment.0, id.start.into(), id.end.into(), id.number.into()];
        for (field, number) in self.id.into_iter().zip(numbers) {
            document.add_u64(field, number);
        }

        if let Some(group) = line.group {
            document.add_u64(self.error, u64::from(group) << 32 | u64::from(line.job_hash()));
        }
        document
    }
}

/// Registers the tokenizer that splits text the same way as the query parser.
pub(crate) fn register_tokenizer(index: &Index) {
    index.tokenizers().register(WORDS, WordTokenizer::default());
}

#[derive(Clone, Default)]
struct WordTokenizer(Token);

struct WordStream<'a> {
    words: Words<'a>,
    token: &'a mut Token,
}

impl Tokenizer for WordTokenizer {
    type TokenStream<'a> = WordStream<'a>;

    fn token_stream<'a>(&'a mut self, text: &'a str) -> WordStream<'a> {
        self.0.reset();
        WordStream { words: Words(text), token: &mut self.0 }
    }
}

impl TokenStream for WordStream<'_> {
    fn advance(&mut self) -> bool {
        let Some(word) = self.words.next() else { return false };

        // A token that was reset is at `usize::MAX`, so the first word gets position 0.
        self.token.position = self.token.position.wrapping_add(1);
        self.token.text.clear();
        text::push_folded(&mut self.token.text, word);
        true
    }

    fn token(&self) -> &Token {
        self.token
    }

    fn token_mut(&mut self) -> &mut Token {
        self.token
    }
}
