"""The MongoDB driver, on pymongo: change streams, documents, checkpoints and server errors."""
