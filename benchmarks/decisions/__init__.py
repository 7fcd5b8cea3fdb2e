"""Admission, hints, CPU selection and state writes, and how they scale."""
