export const requireOptional: (name: "mongodb" | "bson") => any;
