"""Human feedback collection: annotation tasks, work assignment, inter-annotator agreement, import and export."""
