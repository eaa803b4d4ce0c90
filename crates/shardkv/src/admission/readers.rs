//! Reads that wait for a prepared transaction.
//!
//! A read takes no lock. It is evaluated again as soon as the transaction's decision is applied,
//! before the next command can lock the key. This is linearizable: the leader has confirmed the read
//! before its first evaluation, and every later state is committed too.
//!
//! A read of several keys may never find all of them unlocked. It is then answered with
//! [`Answer::Blocked`], and the client repeats it as a transaction, which queues with the writers.

use paxosrsm::{Coded, StateMachine, Turn};

use super::{Admission, Reader};
use crate::{Answer, Group, Question, TxnId};

/// For how many decisions a read of several keys waits.
const MAX_DECISIONS: u32 = 4;
/// The bytes of answers that one decision produces. Further reads are asked again.
const MAX_ANSWER_BYTES: usize = 4 << 20;

impl Admission {
    /// Evaluates the reads that wait for `id` again.
    pub(super) fn wake_readers(&mut self, group: &Group, id: TxnId) {
        if self.readers.iter().all(|reader| reader.blocker != id) {
            return;
        }
        let mut answered = 0;
        for reader in std::mem::take(&mut self.readers) {
            if reader.blocker != id {
                self.readers.push_back(reader);
            } else if answered < MAX_ANSWER_BYTES
                && let Some(question) = Question::decode(&reader.question)
            {
                let decisions = reader.decisions + 1;
                let can_wait = decisions < MAX_DECISIONS || !question.can_starve();
                match group.query(question) {
                    Answer::Blocked(blocker) if can_wait => {
                        self.adopt(group, blocker);
                        self.readers.push_back(Reader { blocker, decisions, ..reader });
                    }
                    answer => answered += self.answer(reader, &answer),
                }
            } else {
                self.outside_bytes -= reader.question.len();
                self.turns.push_back(Turn::Ask(reader.caller, reader.question));
            }
        }
    }

    /// Answers the reads whose deadline has passed.
    pub(super) fn expire_readers(&mut self) {
        while self.readers.front().is_some_and(|reader| reader.deadline <= self.now)
            && let Some(reader) = self.readers.pop_front()
        {
            let blocked = Answer::Blocked(reader.blocker);
            self.answer(reader, &blocked);
        }
    }

    /// Returns the size of the answer.
    fn answer(&mut self, reader: Reader, answer: &Answer) -> usize {
        let bytes = answer.to_bytes();
        let size = bytes.len();
        self.outside_bytes -= reader.question.len();
        self.turns.push_back(Turn::Answer(reader.caller, bytes));
        size
    }
}
