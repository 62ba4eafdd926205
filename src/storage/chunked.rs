//! A list and a queue in chunks of a fixed size. They need no second copy of themselves to grow, and shrink by themselves.

use std::collections::VecDeque;

const CHUNK: usize = 1024;

#[derive(Debug)]
pub struct Chunked<T> {
    /// All chunks before the one that holds the last entry are full. At most one empty chunk follows.
    chunks: Vec<Vec<T>>,
    len: usize,
}

impl<T> Default for Chunked<T> {
    fn default() -> Self {
        Chunked { chunks: Vec::new(), len: 0 }
    }
}

impl<T> Chunked<T> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[inline]
    pub fn get(&self, position: usize) -> Option<&T> {
        self.chunks.get(position / CHUNK)?.get(position % CHUNK)
    }

    pub fn get_mut(&mut self, position: usize) -> Option<&mut T> {
        self.chunks.get_mut(position / CHUNK)?.get_mut(position % CHUNK)
    }

    #[inline]
    pub fn push(&mut self, value: T) {
        match self.chunks.get_mut(self.len / CHUNK) {
            Some(chunk) => chunk.push(value),
            None => self.add_chunk(value),
        }
        self.len += 1;
    }

    /// Only the first chunk starts small.
    #[cold]
    fn add_chunk(&mut self, first: T) {
        let mut chunk = Vec::with_capacity(if self.chunks.is_empty() { 1 } else { CHUNK });
        chunk.push(first);
        self.chunks.push(chunk);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.chunks.iter().flatten()
    }

    /// Removes an entry; the last one takes its position.
    pub fn swap_remove(&mut self, position: usize) -> Option<T> {
        self.get(position)?;
        self.len -= 1;
        let last = self.chunks.get_mut(self.len / CHUNK)?.pop()?;
        self.chunks.truncate(self.len / CHUNK + 1);
        Some(match self.get_mut(position) {
            Some(entry) => std::mem::replace(entry, last),
            None => last,
        })
    }
}

#[derive(Debug)]
pub struct ChunkedQueue<T> {
    /// No chunk is empty.
    chunks: VecDeque<VecDeque<T>>,
    len: usize,
}

impl<T> Default for ChunkedQueue<T> {
    fn default() -> Self {
        ChunkedQueue { chunks: VecDeque::new(), len: 0 }
    }
}

impl<T> ChunkedQueue<T> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn push_back(&mut self, value: T) {
        match self.chunks.back_mut().filter(|chunk| chunk.len() < CHUNK) {
            Some(chunk) => chunk.push_back(value),
            None => self.chunks.push_back([value].into()),
        }
        self.len += 1;
    }

    pub fn push_front(&mut self, value: T) {
        match self.chunks.front_mut().filter(|chunk| chunk.len() < CHUNK) {
            Some(chunk) => chunk.push_front(value),
            None => self.chunks.push_front([value].into()),
        }
        self.len += 1;
    }

    pub fn pop_front(&mut self) -> Option<T> {
        let chunk = self.chunks.front_mut()?;
        let value = chunk.pop_front();
        if chunk.is_empty() {
            self.chunks.pop_front();
        }
        self.len -= 1;
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_behaves_like_a_vector_and_frees_its_chunks() {
        let (mut list, mut model) = (Chunked::default(), Vec::new());
        for value in 0..3 * CHUNK + 5 {
            list.push(value);
            model.push(value);
        }
        assert_eq!(list.swap_remove(model.len()), None);
        while !model.is_empty() {
            let position = 7919 % model.len();
            assert_eq!(list.swap_remove(position), Some(model.swap_remove(position)));
            assert_eq!((list.len(), list.get(position)), (model.len(), model.get(position)));
            assert!(list.chunks.len() <= model.len() / CHUNK + 1);
        }
    }

    #[test]
    fn the_queue_keeps_its_order_in_small_chunks_and_frees_them() {
        let (mut queue, mut model) = (ChunkedQueue::default(), VecDeque::new());
        for value in 0..8 * CHUNK {
            match value % 4 {
                0 => assert_eq!(queue.pop_front(), model.pop_front()),
                1 => {
                    queue.push_front(value);
                    model.push_front(value);
                }
                _ => {
                    queue.push_back(value);
                    model.push_back(value);
                }
            }
        }
        assert!(queue.chunks.iter().all(|chunk| chunk.capacity() <= CHUNK));
        assert_eq!(queue.len(), model.len());
        assert!(std::iter::from_fn(|| queue.pop_front()).eq(model));
        assert!(queue.chunks.is_empty());
    }
}
