//! What the index has of a line. It has no text: the server reads that from the chunk.

use berth_logstore::line::{self, FIELDS, Line};
use berth_logstore::tally::LineId;
use berth_logstore::text::{self, Words};
use tantivy::schema::{FAST, Field, INDEXED, IndexRecordOption, Schema, TextFieldIndexing, TextOptions};
use tantivy::tokenizer::{Token, TokenStream, Tokenizer};
use tantivy::{Index, TantivyDocument};

/// The columns with the numbers of a [`LineId`].
pub(crate) const ID: [&str; 5] = ["time", "pack", "start", "end", "number"];
/// The column with the group in the upper half and the job in the lower half. Only errors have a value.
pub(crate) const ERROR: &str = "error";
const WORDS: &str = "words";

#[derive(Debug, Clone)]
pub(crate) struct Fields {
    pub(crate) schema: Schema,
    pub(crate) words: Field,
    /// Lines are deleted by their pack.
    pub(crate) pack: Field,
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
            pack: schema.add_u64_field("of_pack", INDEXED),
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

    pub(crate) fn document(&self, id: LineId, line: &Line<'_>) -> TantivyDocument {
        let mut document = TantivyDocument::with_capacity(line.text.len() + 256);
        document.add_text(self.words, &line.text);
        document.add_u64(self.pack, id.pack.0);
        for (field, _) in FIELDS {
            if let Some(value) = line.value(field) {
                document.add_text(self.of(field), value);
            }
        }
        let numbers = [id.time_ms, id.pack.0, id.start.into(), id.end.into(), id.number.into()];
        for (field, number) in self.id.into_iter().zip(numbers) {
            document.add_u64(field, number);
        }
        if let Some(group) = line.group {
            document.add_u64(self.error, u64::from(group) << 32 | u64::from(line.job_hash()));
        }
        document
    }
}

/// Makes an index split text into the same words as a query has.
pub(crate) fn register_words(index: &Index) {
    index.tokenizers().register(WORDS, Splitter::default());
}

#[derive(Clone, Default)]
struct Splitter(Token);

struct Split<'a> {
    words: Words<'a>,
    token: &'a mut Token,
}

impl Tokenizer for Splitter {
    type TokenStream<'a> = Split<'a>;

    fn token_stream<'a>(&'a mut self, text: &'a str) -> Split<'a> {
        self.0.reset();
        Split { words: Words(text), token: &mut self.0 }
    }
}

impl TokenStream for Split<'_> {
    fn advance(&mut self) -> bool {
        let Some(word) = self.words.next() else { return false };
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
