omit start-a-project 1 "it builds a crate"
