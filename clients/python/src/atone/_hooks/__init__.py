"""One module for each library. Importing it patches that library."""
