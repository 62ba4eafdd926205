//! Somebody else's system, which a worker calls to cause an effect.
//!
//! It keeps books of its own, which decide in the end what happened how often. It may do what it is asked and lose the
//! response, it may be out of reach for questions, and it suppresses repeats of a key inside its window only.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The provider, shared by everybody who calls it.
#[derive(Clone, Debug)]
pub struct Provider(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    window: Duration,
    responses_to_lose: usize,
    answers_questions: bool,
    effects: HashMap<String, Vec<Effect>>,
    number: u64,
}

#[derive(Clone, Debug)]
struct Effect {
    result: String,
    at: Instant,
}

/// A response was lost, or the provider did not answer at all. Nobody can tell which.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lost;

impl Provider {
    /// One that suppresses repeats of a key for so long.
    pub fn new(window: Duration) -> Provider {
        Provider(Arc::new(Mutex::new(State {
            window,
            responses_to_lose: 0,
            answers_questions: true,
            effects: HashMap::new(),
            number: 0,
        })))
    }

    /// Does what the next calls ask for, and loses the responses.
    pub fn lose_responses(&self, calls: usize) {
        self.0.lock().unwrap().responses_to_lose = calls;
    }

    /// Whether it answers questions from now on.
    pub fn answer_questions(&self, does: bool) {
        self.0.lock().unwrap().answers_questions = does;
    }

    /// Causes the effect and answers with the result's id. Inside the window the same key has the same result.
    pub fn call(&self, key: &str) -> Result<String, Lost> {
        let mut state = self.0.lock().unwrap();
        let window = state.window;
        let known = state.effects.get(key).and_then(|effects| effects.last());
        let known = known.filter(|effect| effect.at.elapsed() < window).map(|effect| effect.result.clone());
        let result = known.unwrap_or_else(|| {
            state.number += 1;
            let result = format!("result-{}", state.number);
            let effect = Effect { result: result.clone(), at: Instant::now() };
            state.effects.entry(key.to_owned()).or_default().push(effect);
            result
        });
        if state.responses_to_lose > 0 {
            state.responses_to_lose -= 1;
            return Err(Lost);
        }
        Ok(result)
    }

    /// The result under a key, if there is one.
    pub fn find(&self, key: &str) -> Result<Option<String>, Lost> {
        let state = self.0.lock().unwrap();
        if !state.answers_questions {
            return Err(Lost);
        }
        Ok(state.effects.get(key).and_then(|effects| effects.last()).map(|effect| effect.result.clone()))
    }

    /// How often the effect under a key happened. For the judge alone: no worker can know it.
    pub fn count(&self, key: &str) -> usize {
        self.0.lock().unwrap().effects.get(key).map_or(0, Vec::len)
    }
}
