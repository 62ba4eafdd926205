/** thread.ts with its imports, as a script. embed-thread.mjs generates this module. */
export declare const PROGRAM: string;
