//! Stored data keeps opening: folders and backups that released programs wrote.
