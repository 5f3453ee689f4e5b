//! Checks letters: small files that their creator closed before the masters had the content. Every reader must see the
//! full content as long as the creator stays connected to the masters.

/// Number of most recent letters that clients read.
const OPEN_MAX: usize = 4;

/// A file that was closed.
#[derive(Clone, Debug)]
pub(crate) struct Letter {
    /// The client incarnation that created it.
    pub(crate) life: usize,
    /// The path from the root.
    pub(crate) path: Vec<String>,
    pub(crate) content: Vec<u8>,
    /// Whether the masters have the content.
    is_saved: bool,
    /// What a reader saw instead of the content.
    missed: Option<String>,
}

/// All letters.
#[derive(Debug, Default)]
pub(crate) struct Letters(Vec<Option<Letter>>);

impl Letters {
    /// Records that a file was closed and returns its number.
    pub(crate) fn close(&mut self, life: usize, path: Vec<String>, content: Vec<u8>) -> usize {
        self.0.push(Some(Letter { life, path, content, is_saved: false, missed: None }));
        self.0.len() - 1
    }

    /// Returns the most recent letters, with their numbers.
    pub(crate) fn latest(&self) -> Vec<(usize, Letter)> {
        let letters = self.0.iter().enumerate().rev().take(OPEN_MAX);
        letters.filter_map(|(number, letter)| Some((number, letter.clone()?))).collect()
    }

    /// Records that the masters have the content. Returns any read that missed it, if the creator stayed connected
    /// throughout.
    pub(crate) fn saved(&mut self, number: usize, in_touch: bool) -> Option<String> {
        let letter = self.0.get_mut(number)?.as_mut()?;
        letter.is_saved = true;
        letter.missed.take().filter(|_| in_touch)
    }

    /// Records that a reader did not see the content. Returns the violation if it is already certain.
    pub(crate) fn missed(&mut self, number: usize, seen: String) -> Option<String> {
        let letter = self.0.get_mut(number)?.as_mut()?;
        if letter.is_saved {
            return Some(seen);
        }
        letter.missed = Some(seen);
        None
    }

    /// Records that the creator could not save the letter.
    pub(crate) fn lost(&mut self, number: usize) {
        if let Some(letter) = self.0.get_mut(number) {
            *letter = None;
        }
    }

    /// Records that a client died and lost its dirty data.
    pub(crate) fn life_ended(&mut self, life: usize) {
        for letter in &mut self.0 {
            letter.take_if(|letter| letter.life == life && !letter.is_saved);
        }
    }
}
