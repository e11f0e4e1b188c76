//! The format in which a container with secrets writes its output to the engine. The init and the agent share this file.
//!
//! Each line is [`LINE_PREFIX`], and then in hexadecimal its number (8 bytes, big-endian) and a piece of output. The piece
//! is encrypted with ChaCha20 (RFC 8439), with the number as the nonce. The init can link no library for that.

pub(crate) const LINE_PREFIX: &[u8] = b"berth-encrypted:";

pub(crate) type Key = [u8; 32];

/// Encrypts or decrypts the piece of the line with this number.
pub(crate) fn apply_keystream(key: &Key, number: u64, piece: &mut [u8]) {
    let word = |at: usize| key.as_chunks::<4>().0.get(at).map_or(0, |bytes| u32::from_le_bytes(*bytes));
    let [a, b, c, d, e, f, g, h] = number.to_le_bytes();
    let nonce = [u32::from_le_bytes([a, b, c, d]), u32::from_le_bytes([e, f, g, h])];

    let mut bytes = piece.iter_mut();
    let mut counter = 0_u32;
    while bytes.len() > 0 {
        #[rustfmt::skip]
        let initial = [
            0x6170_7865, 0x3320_646e, 0x7962_2d32, 0x6b20_6574,
            word(0), word(1), word(2), word(3),
            word(4), word(5), word(6), word(7),
            counter, 0, nonce[0], nonce[1],
        ];
        let mut state = initial;
        for _ in 0..10 {
            quarter_round::<0, 4, 8, 12>(&mut state);
            quarter_round::<1, 5, 9, 13>(&mut state);
            quarter_round::<2, 6, 10, 14>(&mut state);
            quarter_round::<3, 7, 11, 15>(&mut state);
            quarter_round::<0, 5, 10, 15>(&mut state);
            quarter_round::<1, 6, 11, 12>(&mut state);
            quarter_round::<2, 7, 8, 13>(&mut state);
            quarter_round::<3, 4, 9, 14>(&mut state);
        }

        for (mixed, initial) in state.iter().zip(&initial) {
            for (mask, byte) in mixed.wrapping_add(*initial).to_le_bytes().iter().zip(&mut bytes) {
                *byte ^= mask;
            }
        }
        counter = counter.wrapping_add(1);
    }
}

fn quarter_round<const A: usize, const B: usize, const C: usize, const D: usize>(state: &mut [u32; 16]) {
    state[A] = state[A].wrapping_add(state[B]);
    state[D] = (state[D] ^ state[A]).rotate_left(16);
    state[C] = state[C].wrapping_add(state[D]);
    state[B] = (state[B] ^ state[C]).rotate_left(12);
    state[A] = state[A].wrapping_add(state[B]);
    state[D] = (state[D] ^ state[A]).rotate_left(8);
    state[C] = state[C].wrapping_add(state[D]);
    state[B] = (state[B] ^ state[C]).rotate_left(7);
}
