/** A program can load both the ES module and the CommonJS copy of this package, each with its own classes. */

/** Makes `instanceof kind` true of the instances of the class with this name in any copy. */
export function recognizeCopies(kind: { prototype: object }, name: string): void {
  const brand = Symbol.for(`allsource.${name}`);
  Object.defineProperty(kind.prototype, brand, { value: true });
  Object.defineProperty(kind, Symbol.hasInstance, {
    value(this: unknown, value: unknown): boolean {
      if (this === kind) return typeof value === "object" && value !== null && brand in value;
      return Function.prototype[Symbol.hasInstance].call(this, value); // a program's own subclass
    },
  });
}
